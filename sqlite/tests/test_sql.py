"""SQL gives the results of plain SQLite, on every node."""

import random
import sqlite3
from contextlib import closing

import plimsoll_sqlite
from nodes import NODES, ClusterTest, one, plimsoll

SCHEMA = """
create table keyed(id integer primary key, name text unique, body);
create table loose(a, b);
create index loose_a on loose(a);
create virtual table words using fts5(text);
create trigger noted after insert on keyed begin insert into words values (new.name); end;
"""


def random_statement(draw):
    key = draw.randrange(60)
    table = f"extra{draw.randrange(3)}"
    return draw.choice(
        [
            f"insert into keyed values ({key}, 'name {draw.randrange(90)}', printf('%.*c', {key * 150}, 'x'))",
            f"insert or replace into keyed(id, name) select rowid + {key}, 'copy ' || rowid from loose limit 20",
            f"insert into loose select id, body from keyed where id % 7 = {key % 7}",
            f"insert into loose values (null, zeroblob({draw.randrange(600_000)}))",
            f"update keyed set body = substr(body, 2) || '{key}' where id > {key}",
            f"delete from keyed where id % 5 = {key % 5}",
            f"delete from loose where rowid % 3 != {key % 3}",
            f"create table {table} as select * from keyed",
            f"alter table {table} add column c{key % 4} default {key}",
            f"drop table {table}",
            f"select count(*) from words where words match 'name AND {key}'",
            "select count(*), total(length(b)) from loose",
            f"savepoint s{key % 2}",
            f"rollback to s{key % 2}",
            f"release s{key % 2}",
            "begin",
            "commit",
            "commit",
            "rollback",
            "vacuum",
            f"pragma page_size = {512 << draw.randrange(8)}",
            f"pragma auto_vacuum = {key % 3}",
            f"pragma cache_size = {draw.choice([1, 2000])}",
            f"pragma journal_mode = {draw.choice(['delete', 'truncate', 'persist', 'memory'])}",
        ]
    )


def outcome(connection, statement):
    try:
        return connection.execute(statement).fetchall()
    except sqlite3.Error as error:
        return str(error)


def content(connection):
    tables = [name for (name,) in connection.execute("select name from sqlite_schema where type = 'table' order by 1")]
    return {table: connection.execute(f"select * from {table}").fetchall() for table in tables}


class SqlTest(ClusterTest):
    def setUp(self):
        self.new_cluster().start_all()
        self.db = self.leading()

    def test_random_statements_give_the_results_of_plain_sqlite(self):
        follower = self.connect(2)
        draw = random.Random(1)
        with closing(sqlite3.connect(self.cluster.directory / "plain.db", isolation_level=None)) as plain:
            plain.execute("pragma synchronous = off")
            for connection in (plain, self.db):
                connection.executescript(SCHEMA)
            for number in range(1200):
                statement = random_statement(draw)
                self.assertEqual(outcome(self.db, statement), outcome(plain, statement), f"{number}: {statement}")
                if number % 20 == 0 and not plain.in_transaction:
                    self.assertTrue(content(follower) == content(plain), number)
        self.db.rollback()
        self.db.execute("insert into loose values (random(), randomblob(100))")
        self.assert_identical_files()

    def test_short_update_has_a_short_record(self):
        self.db.executescript("create table t(id integer primary key, v); insert into t values (1, 'first')")
        self.db.execute("update t set v = 'second'")
        lines = plimsoll("read", "--transactions", "--output", "json", "--config", self.cluster.config(1)).splitlines()
        self.assertEqual(len(lines), 3)
        self.assertLess(len(lines[-1]), 512)

    def test_cursor_reads_on_across_commits_of_its_own_and_of_other_connections(self):
        self.db.execute("create table t as select value, randomblob(3000) b from json_each(?)", [str([*range(300)])])
        self.db.execute("pragma cache_size = 1")
        cursor = self.db.execute("select value from t")
        self.db.execute("create table own(a)")
        self.db.execute("insert into own values (1)")
        self.connect(1).executescript("delete from t; vacuum")
        self.assertEqual([value for (value,) in cursor], [*range(300)])
        self.assertEqual(one(self.db, "select count(*) from t"), 0)

    def test_backup_api_copies_in_both_directions_also_from_wal_mode(self):
        with closing(sqlite3.connect(self.cluster.directory / "wal.db")) as source:
            source.executescript("pragma journal_mode = wal; create table t as select 7 as a")
            source.backup(self.db)
        self.db.execute("insert into t values (8)")
        with closing(sqlite3.connect(":memory:")) as copy:
            self.connect(3).backup(copy)
            self.assertEqual(copy.execute("select * from t").fetchall(), [(7,), (8,)])

    def test_plain_files_can_be_attached_but_share_no_transaction(self):
        plain = self.cluster.directory / "plain.db"
        self.db.execute("create table t as select 1 as a")
        self.db.execute("vacuum into ?", [str(plain)])
        self.db.execute("attach ? as plain", [str(plain)])
        self.db.execute("insert into t select a + 1 from plain.t")
        for mode in ("synchronous = full", "synchronous = off", "plain.journal_mode = wal"):
            self.db.executescript(f"pragma {mode}; begin; delete from main.t; delete from plain.t")
            self.assert_fails("SQLITE_IOERR_ROLLBACK_ATOMIC", self.db, "commit")
            self.assertEqual([one(self.db, f"select count(*) from {it}.t") for it in ("main", "plain")], [2, 1])
        self.db.executescript(f"""
            detach plain; attach '{plain.as_uri()}?mode=ro' as plain;
            begin immediate; insert into t select a from plain.t; commit""")
        self.assertEqual(one(self.connect(2), "select count(*) from t"), 3)

    def test_statement_that_writes_elsewhere_needs_no_turn(self):
        self.db.executescript("create table t as select 1 as a; begin immediate")
        other = self.connect(1)
        other.execute("vacuum into ?", [str(self.cluster.directory / "copy.db")])
        other.executescript("begin; create temp table copy as select * from t")
        self.db.commit()
        self.db.execute("update t set a = 3")
        other.commit()
        other.execute("update t set a = a + (select a from copy)")
        self.assertEqual(one(self.db, "select a from t"), 4)

    def test_blob_is_written_only_within_a_transaction(self):
        self.db.execute("create table t as select x'00' as a")
        with self.assertRaises(sqlite3.OperationalError):
            self.db.blobopen("t", "a", 1)
        self.assertIn("BEGIN", one(self.db, "pragma plimsoll_error"))
        self.db.execute("begin")
        with self.db.blobopen("t", "a", 1) as blob:
            blob.write(b"x")
        self.db.execute("commit")
        with self.connect(2).blobopen("t", "a", 1, readonly=True) as blob:
            self.assertEqual(blob.read(), b"x")

    def test_what_cannot_work_is_refused(self):
        self.db.execute("create table t(a)")
        self.assertIn("no WAL mode", self.assert_fails("SQLITE_ERROR", self.db, "PRAGMA Journal_Mode = WAL"))
        self.assertIn("exclusively", self.assert_fails("SQLITE_ERROR", self.db, "pragma locking_mode = exclusive"))
        self.assertIn("is unknown", self.assert_fails("SQLITE_ERROR", self.db, "pragma plimsoll_leed"))
        self.assert_fails("SQLITE_READONLY", self.connect(2), "insert into t values (1)")
        self.assertEqual([one(self.connect(node), "pragma plimsoll_leader") for node in NODES], ["1"] * 3)
        for name, cause in (("app.db", "is no configuration"), ("none.toml", "cannot be read")):
            with self.assertRaisesRegex(sqlite3.OperationalError, cause):
                plimsoll_sqlite.connect(self.cluster.directory / name)
            self.assertFalse((self.cluster.directory / name).exists())
        uri = f"{self.cluster.config(1).as_uri()}?vfs=plimsoll"
        for parameter in ("nolock=1", "cache=shared"):
            with self.assertRaises(sqlite3.OperationalError):
                sqlite3.connect(f"{uri}&{parameter}", uri=True)
        for name in ("node.toml?vfs=plimsoll", "file:node.toml"):
            with self.assertRaisesRegex(sqlite3.OperationalError, "without replication"):
                sqlite3.connect(self.cluster.directory / name)
        with closing(sqlite3.connect(":memory:", uri=True)) as outer:
            for connection in (outer, self.db):
                self.assert_fails("SQLITE_CANTOPEN", connection, f"attach '{uri}' as again")

    def test_pragmas_without_an_answer_say_so(self):
        self.assertEqual(one(self.db, "pragma plimsoll_error"), "")
        for pragma in ("fate", "fate('1-2')", "transaction"):
            self.assert_fails("SQLITE_ERROR", self.db, f"pragma plimsoll_{pragma}")
        self.assertEqual(one(self.db, "pragma plimsoll_stale = on"), "1")
