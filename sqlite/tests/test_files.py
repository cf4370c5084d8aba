"""Imports, exports, and transactions that are longer than the log."""

import json
import re
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

from nodes import NODES, PLIMSOLL, ClusterTest, one, plimsoll, wait_for

CRASH = """
import os, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.executescript(f'''
    pragma journal_mode = {sys.argv[2]}; pragma cache_size = 1;
    create table t as select 1 as a; insert into t values (2);
    begin; insert into t values (zeroblob(900000))''')
os._exit(0)
"""


def rows(path):
    with closing(sqlite3.connect(path)) as connection:
        return [a for (a,) in connection.execute("select a from t")]


class FileTest(ClusterTest):
    def test_import_takes_the_commits_in_a_write_ahead_log(self):
        cluster = self.new_cluster()
        wal, hot, text = (cluster.directory / name for name in ("wal.db", "hot.db", "text.db"))
        subprocess.run([sys.executable, "-c", CRASH, wal, "wal"], check=True)
        subprocess.run([sys.executable, "-c", CRASH, hot, "delete"], check=True)
        text.write_text("no database")
        for path, cause in ((hot, "interrupted transaction"), (text, "no SQLite database")):
            self.assertIn(cause, plimsoll("import", path, "--config", cluster.config(1), code=2))
        with closing(sqlite3.connect(hot, isolation_level=None)) as user:
            user.execute("begin immediate")
            self.assertIn("a program uses", plimsoll("import", hot, "--config", cluster.config(1), code=2))
        before = wal.read_bytes()
        cluster.start_all(wal)
        self.assertEqual(wal.read_bytes(), before)
        self.leading(2).execute("insert into t values (3)")
        self.assertEqual(self.connect(3).execute("select a from t").fetchall(), [(1,), (2,), (3,)])
        self.assert_identical_files()

    def test_export_writes_the_present_and_moments_of_a_backup(self):
        cluster = self.new_cluster().start_all()
        db = self.leading()
        db.execute("create table t as select 1 as a")
        plimsoll("checkpoint", "--config", cluster.config(1))
        series = cluster.directory / "series"
        command = [PLIMSOLL, "backup", series, "--follow", "--every", "50ms", "--config", cluster.config(1)]
        backup = self.enterContext(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        self.addCleanup(backup.kill)
        self.assertTrue(any("can restore" in line for line in backup.stderr))
        db.execute("insert into t values (2)")
        lines = plimsoll("read", "--transactions", "--json", "--config", cluster.config(1)).splitlines()
        stamp = "{epoch}/{timestamp}".format(**json.loads(lines[-1]))
        db.executescript("create table long as select randomblob(900000); insert into t values (3)")
        backup.terminate()
        self.assertEqual(backup.wait(), 0)
        sources = {"now": ["--config", cluster.config(3)], "last": ["--backup", series]}
        sources["early"] = ["--backup", series, "--through", stamp]
        for name, source in sources.items():
            plimsoll("sqlite", "export", cluster.directory / name, *source)
        self.assertEqual([rows(cluster.directory / name) for name in sources], [[1, 2, 3], [1, 2, 3], [1, 2]])
        self.assertIn("exists", plimsoll("sqlite", "export", cluster.directory / "early", *sources["now"], code=2))
        longest = max((path for path in series.rglob("*") if path.is_file()), key=lambda path: path.stat().st_size)
        with longest.open("r+b") as file:
            file.seek(longest.stat().st_size // 2)
            file.write(b"damage")
        damaged = cluster.directory / "damaged"
        self.assertIn(longest.name, plimsoll("sqlite", "export", damaged, *sources["last"], code=2))
        self.assertFalse(damaged.exists())

    def test_export_refuses_a_backup_of_a_cluster_without_an_engine(self):
        cluster = self.new_cluster()
        for node in NODES:
            config = cluster.config(node)
            config.write_text(re.sub(r"(?ms)^\[engine\]\n.*?(?=^\[|\Z)", "", config.read_text()))
        plimsoll("create", "--config", cluster.config(1))
        for node in NODES:
            cluster.start("node", node)
        backup, copy = cluster.directory / "backup", cluster.directory / "copy.db"
        plimsoll("wait", "--config", cluster.config(1))
        plimsoll("backup", backup, "--config", cluster.config(1))
        self.assertIn("no transactions", plimsoll("sqlite", "export", copy, "--backup", backup, code=2))
        self.assertFalse(copy.exists())

    def test_transaction_may_be_longer_than_the_log(self):
        cluster = self.new_cluster().start_all()
        db = self.leading()
        plimsoll("checkpoint", "--config", cluster.config(1))
        cluster.signal("sqlite", 3, signal.SIGKILL)

        def commits():
            """A leader whose log runs full before its next mark passes the lead on, which aborts the transaction."""
            try:
                db.execute("pragma plimsoll_lead")
                return db.execute("create table t as select randomblob(1 << 20) from json_each(?)", [str([0] * 100)])
            except sqlite3.OperationalError as error:
                self.assertEqual(error.sqlite_errorname, "SQLITE_IOERR_ROLLBACK_ATOMIC")

        wait_for("the commit", commits)
        wait_for("a mark", (cluster.tables(2) / "bookmark").exists)
        cluster.signal("sqlite", 2, signal.SIGKILL)
        for node in (2, 3):
            cluster.start("sqlite", node)
        self.assertEqual(one(self.connect(3), "select count(*) from t"), 100)
        self.assert_identical_files()
