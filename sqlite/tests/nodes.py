"""Three nodes with their engines, which a test can kill and freeze."""

import os
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import tempfile
import time
import unittest
from contextlib import closing, suppress
from pathlib import Path

import plimsoll_sqlite

PLIMSOLL = os.environ["PLIMSOLL"]
PATIENCE = 120
NODES = (1, 2, 3)


def wait_for(what, find):
    end = time.monotonic() + PATIENCE
    while not (found := find()):
        if time.monotonic() > end:
            raise TimeoutError(what)
        time.sleep(0.02)
    return found


def plimsoll(*arguments, code=0):
    command = [PLIMSOLL, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    if done.returncode != code:
        raise AssertionError(f"{arguments} has ended with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout + done.stderr


def one(connection, query, *values):
    row = connection.execute(query, values).fetchone()
    return row and row[0]


class Cluster:
    """Has the files of `plimsoll local --sqlite`, with a small log. Nothing runs before `start_all`."""

    def __init__(self, capacity_mib=64):
        self.directory = Path(tempfile.mkdtemp(prefix="plimsoll-sqlite-"))
        self.processes = {}
        while not self.lay_out():
            shutil.rmtree(self.directory)
        for node in NODES:
            shutil.rmtree(self.config(node).with_name("data"), ignore_errors=True)
            text = re.sub(r"(?ms)^\[log\]\n.*?(?=^\[|\Z)", "", self.config(node).read_text())
            log = f"[log]\ncapacity_mib = {capacity_mib}\nsegment_mib = 8\npreallocate = false\n"
            self.config(node).write_text(f"{text}\n{log}")

    def lay_out(self):
        """Returns false if the ports were taken."""
        command = [PLIMSOLL, "local", "--sqlite", self.directory, "--port", str(random.randrange(10_000, 32_000))]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as local:
            printed = ""
            while "Ctrl-C" not in printed and (line := local.stdout.readline()):
                printed += line
            local.terminate()
            printed += local.stdout.read()
        if "(engine: process " not in printed and "in use" not in printed and "not all free" not in printed:
            raise AssertionError(printed)
        return "(engine: process " in printed

    def config(self, node):
        return self.directory / f"node{node}/node.toml"

    def tables(self, node):
        return self.directory / f"node{node}/data/sqlite"

    def log(self, role, node):
        return self.directory / f"{role}{node}.log"

    def start(self, role, node):
        """The role is `node` or `sqlite`."""
        with self.log(role, node).open("a") as log:
            command = [PLIMSOLL, role, "--with-parent", "--config", self.config(node)]
            self.processes[role, node] = subprocess.Popen(command, stdout=log, stderr=log)

    def start_all(self, database=None):
        plimsoll(*(["import", database] if database else ["create", "--empty"]), "--config", self.config(1))
        for node in NODES:
            self.start("node", node)
            self.start("sqlite", node)
        for node in NODES:
            wait_for("an engine", self.config(node).with_name("engine.socket.sql").exists)
            with closing(self.connect(node)) as connection:
                connection.execute("select * from sqlite_schema")
        return self

    def signal(self, role, node, number):
        self.processes[role, node].send_signal(number)
        if number == signal.SIGSTOP:
            os.waitid(os.P_PID, self.processes[role, node].pid, os.WSTOPPED)
        elif number != signal.SIGCONT:
            return self.processes[role, node].wait()

    def connect(self, node, **options):
        return plimsoll_sqlite.connect(self.config(node), **{"timeout": PATIENCE, "isolation_level": None, **options})

    def leader(self):
        def find():
            for node in NODES:
                with suppress(sqlite3.OperationalError), closing(self.connect(node, timeout=0)) as connection:
                    if one(connection, "pragma plimsoll_leader") == str(node):
                        return node

        return wait_for("a leader", find)

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()
        shutil.rmtree(self.directory)


class ClusterTest(unittest.TestCase):
    def new_cluster(self, **options):
        self.cluster = Cluster(**options)
        self.addCleanup(self.cluster.close)
        return self.cluster

    def connect(self, node, **options):
        connection = self.cluster.connect(node, **options)
        self.addCleanup(connection.close)
        return connection

    def leading(self, node=1, **options):
        """Returns a connection to a node that has taken the lead."""
        with closing(self.cluster.connect(node)) as connection:
            connection.execute("pragma plimsoll_lead")
        return self.connect(node, **options)

    def assert_fails(self, name, connection, query):
        with self.assertRaises(sqlite3.Error) as caught:
            connection.execute(query)
        self.assertEqual(caught.exception.sqlite_errorname, name, one(connection, "pragma plimsoll_error"))
        return str(caught.exception)

    def assert_identical_files(self):
        for node in NODES:
            self.assertEqual(one(self.connect(node), "pragma integrity_check"), "ok")
        files = {(self.cluster.tables(node) / "main.db").read_bytes() for node in NODES}
        self.assertEqual(len(files), 1)
