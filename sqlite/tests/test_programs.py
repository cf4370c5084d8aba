"""The ways in which programs reach the database: the manual's page, Python, the shell and C."""

import os
import re
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import plimsoll_sqlite
from nodes import PATIENCE, PLIMSOLL, ClusterTest, one, wait_for

HERE = Path(__file__).parent
LIBRARY = Path(plimsoll_sqlite._EXTENSION._name)
NOBODY = 65534

WITHOUT_LOADING = """
import sqlite3, sys
sqlite3.Connection = object
import plimsoll_sqlite
print(*plimsoll_sqlite.connect(sys.argv[1], timeout=120).execute("select item from orders").fetchone())
"""

SHARED_CACHE = """
import _sqlite3, ctypes, sys
import plimsoll_sqlite
ctypes.CDLL(getattr(_sqlite3, "__file__", None)).sqlite3_enable_shared_cache(1)
first = plimsoll_sqlite.connect(sys.argv[1], timeout=120)
print(*first.execute("select item from orders").fetchone())
try:
    plimsoll_sqlite.connect(sys.argv[1])
finally:
    print(*first.execute("select item from orders").fetchone())
"""


def run(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False, **options)


def shell(library, config, query, **options):
    commands = f".load {library}\n.log stderr\n.open file:{config}?vfs=plimsoll\n.timeout 120000\n{query};"
    return run("sqlite3", "-init", os.devnull, input=commands, **options)


class PageTest(unittest.TestCase):
    def test_first_steps(self):
        page = (HERE / "../../docs/sqlite.md").read_text()
        commands = re.findall(r"(?s)```sh\n(.*?)```", page)[0].splitlines()
        before, after = re.findall(r"(?s)```python\n(.*?)```", page)[:2]
        self.assertEqual(commands[:2], ["cargo install --locked --path .", "pip install ./sqlite"])
        home = self.enterContext(tempfile.TemporaryDirectory())
        command = [PLIMSOLL, *shlex.split(commands[2])[1:]]
        local = self.enterContext(subprocess.Popen(command, cwd=home, stdout=subprocess.PIPE, text=True))
        self.addCleanup(local.terminate)
        printed = ""
        while "Ctrl-C" not in printed and (line := local.stdout.readline()):
            printed += line

        def attempt(program):
            """A busy machine can outlast the busy timeout, or cause an election."""
            done = run(sys.executable, "-c", program, cwd=home)
            self.assertRegex(done.stderr, r"\A\Z|is locked|busy timeout|readonly")
            return done.returncode == 0 and done

        wait_for("the first program", lambda: attempt(before))
        os.kill(int(re.findall(r"node 1: process (\d+)", printed)[0]), signal.SIGKILL)
        self.assertEqual(wait_for("the second program", lambda: attempt(after)).stdout, "[('rope',)]\n")
        read = shell(LIBRARY, "shop/node3/node.toml", "select item from orders", cwd=home)
        self.assertEqual((read.stdout, read.stderr), ("rope\nanchor\n", ""))

    def test_readme_has_the_first_steps(self):
        page, readme = ((HERE / "../.." / name).read_text() for name in ("docs/sqlite.md", "README.md"))
        for language in ("sh", "python"):
            self.assertIn(re.findall(rf"(?s)```{language}\n.*?```", page)[0], readme)


class ProgramTest(ClusterTest):
    def setUp(self):
        self.new_cluster().start_all()
        self.leading().execute("create table orders as select 'rope' as item")

    def test_shell_and_c_write_and_read(self):
        done = shell(LIBRARY, self.cluster.config(1), "insert into orders values ('from the shell')")
        self.assertEqual(done.stderr, "")
        program = self.cluster.directory / "orders"
        subprocess.run(["gcc", "-std=c23", HERE / "orders.c", "-lsqlite3", "-o", program], check=True)
        done = run(program, LIBRARY, self.cluster.config(1))
        self.assertEqual((done.stdout, done.stderr), ("120000\nrope\nfrom the shell\nfrom C\n", ""))
        self.assertEqual(one(self.connect(2), "select count(*) from orders"), 3)

    def test_python_without_load_extension_registers_through_ctypes(self):
        done = run(sys.executable, "-c", WITHOUT_LOADING, self.cluster.config(2))
        self.assertEqual((done.stdout, done.stderr), ("rope\n", ""))

    def test_configuration_may_be_saved_by_any_editor(self):
        config = self.cluster.config(1)
        saved = config.with_name("Saved #1?.TOML")
        for encoding in ("utf-8-sig", "utf-16"):
            saved.write_text(config.read_text(), encoding, newline="\r\n")
            connection = plimsoll_sqlite.connect(saved, timeout=PATIENCE)
            self.addCleanup(connection.close)
            self.assertEqual(one(connection, "select item from orders"), "rope")
        for encoding, newline in (("utf-32", "\n"), ("utf-16-le", "\n"), ("utf-8", "\r")):
            saved.write_text(config.read_text(), encoding, newline=newline)
            with self.assertRaisesRegex(sqlite3.OperationalError, "TOML in UTF-8"):
                plimsoll_sqlite.connect(saved)

    def test_socket_in_a_home_directory_is_refused(self):
        config = self.cluster.directory / "home.toml"
        config.write_text('engine.socket = "~/engine.sock"')
        with self.assertRaisesRegex(sqlite3.OperationalError, "write the absolute path"):
            plimsoll_sqlite.connect(config)

    def test_connections_cannot_share_a_cache(self):
        done = run(sys.executable, "-c", SHARED_CACHE, self.cluster.config(2))
        self.assertEqual(done.stdout, "rope\nrope\n")
        self.assertIn("SQLITE_OPEN_PRIVATECACHE", done.stderr)

    @unittest.skipUnless(os.geteuid() == 0 or os.environ.get("PLIMSOLL_NO_SKIPS"), "needs root")
    def test_only_the_group_of_the_node_has_access(self):
        config = self.cluster.config(1)
        library = shutil.copy(LIBRARY, self.cluster.directory)
        for path in (self.cluster.directory, config.parent, config, library):
            os.chmod(path, 0o755)
        query = "insert into orders values ('anchor'); select count(*) from orders"
        member, stranger = (
            shell(library, config, query, user=NOBODY, group=NOBODY, extra_groups=groups, cwd="/")
            for groups in ([os.getegid()], [])
        )
        self.assertEqual((member.stdout, member.stderr, stranger.stdout), ("2\n", "", ""))
        self.assertIn("add this user to the node's group", stranger.stderr)
        copied = run("cat", self.cluster.tables(1) / "main.db", user=NOBODY, group=NOBODY, extra_groups=[])
        self.assertIn("Permission denied", copied.stderr)
