"""CPython's own tests of `sqlite3` give the same results if a replicated database takes the place of `:memory:`.

The tests are those of this Python. If it was installed without them, they come from the folder `test` that
CPYTHON_TESTS names, or else from the newest Python that is installed beside this one.
"""

import gc
import importlib
import os
import pkgutil
import sqlite3
import sys
import unittest
import weakref
from contextlib import closing
from pathlib import Path
from unittest import mock

import test
from nodes import PATIENCE, ClusterTest

NEIGHBOURS = sorted(Path(sys.base_prefix).parent.glob("*/lib/python3.1[0-9]/test"), reverse=True)
test.__path__ += filter(None, [os.environ.get("CPYTHON_TESTS"), *map(str, NEIGHBOURS)])

# The tests that fail only with a replicated database, and the reasons.
DIFFERENCES = {
    "BackupTests.test_modifying_progress": "a write restarts the backup of a database in memory, but not of any file",
}

CLUSTERS_MAX = 5
PLAIN_CONNECT = sqlite3.connect


class WatchedConnection(sqlite3.Connection):
    """Unlike its base, allows a weak reference."""


def is_open(connection):
    try:
        return connection is not None and connection.in_transaction in (True, False)
    except sqlite3.ProgrammingError:
        return False


def failures():
    """Returns the number of tests, and the trace of each failed test."""
    modules = pkgutil.iter_modules(importlib.import_module("test.test_sqlite3").__path__)
    names = [f"test.test_sqlite3.{module.name}" for module in modules if module.name.startswith("test_")]
    result = unittest.defaultTestLoader.loadTestsFromNames(names).run(unittest.TestResult())
    failed = {getattr(case, "test_case", case).id(): trace for case, trace in result.failures + result.errors}
    return result.testsRun, {".".join(name.split(".")[-2:]): trace for name, trace in failed.items()}


class CPythonTest(ClusterTest):
    def free_cluster(self):
        """Each open connection needs an empty database, and so a cluster of its own."""
        for _ in range(2):
            for cluster, user in self.users.items():
                if not is_open(user()):
                    return cluster
            gc.collect()
        self.assertLess(len(self.users), CLUSTERS_MAX, "the tests leave too many connections open")
        self.users[self.new_cluster()] = lambda: None
        return self.cluster.start_all()

    def redirect(self, *arguments, **options):
        if arguments[:1] != (":memory:",) or "uri" in options or len(arguments) > 7:
            return PLAIN_CONNECT(*arguments, **options)
        cluster = self.free_cluster()
        uri = f"{cluster.config(1).as_uri()}?vfs=plimsoll"
        with closing(PLAIN_CONNECT(":memory:")) as empty, closing(PLAIN_CONNECT(uri, uri=True, timeout=PATIENCE)) as db:
            db.execute("pragma plimsoll_lead")
            empty.backup(db)
        if len(arguments) < 6:
            options.setdefault("factory", WatchedConnection)
        connection = PLAIN_CONNECT(uri, *arguments[1:], uri=True, **options)
        self.users[cluster] = weakref.ref(connection) if hasattr(connection, "__weakref__") else lambda: connection
        self.redirected += 1
        return connection

    def test_results_are_the_same(self):
        self.users = {}
        self.redirected = 0
        count, plain = failures()
        with mock.patch("sqlite3.connect", self.redirect):
            _, replicated = failures()
        print(f"{count} tests, of which {len(plain)} fail on plain SQLite; {self.redirected} replicated connections")
        new = {name: trace for name, trace in replicated.items() if name not in plain}
        print(*(f"differs: {name}: {DIFFERENCES.get(name, trace)}" for name, trace in new.items()), sep="\n")
        self.assertGreater(self.redirected, 300)
        self.assertEqual(new.keys() - DIFFERENCES.keys(), set())
