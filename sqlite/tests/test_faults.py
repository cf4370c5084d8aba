"""Programs, engines and nodes are killed and frozen."""

import multiprocessing
import os
import random
import shutil
import signal
import sqlite3
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import plimsoll_sqlite
from nodes import NODES, PATIENCE, ClusterTest, one, wait_for

ABORTED = "SQLITE_IOERR_ROLLBACK_ATOMIC"
UNDECIDED = "SQLITE_IOERR_COMMIT_ATOMIC"

PROCESSES = multiprocessing.get_context("spawn")


def transfer(config, notes):
    """Moves money for ever. Notes each answer as `committed ID` or `aborted ID`, with `later-` if it was undecided."""
    connection = plimsoll_sqlite.connect(config, timeout=1, isolation_level=None)
    with open(notes, "a", buffering=1) as file:
        while True:
            name = random.getrandbits(62)
            try:
                connection.execute("begin immediate")
                connection.execute("update accounts set money = money - 1 where id = ?", [random.randrange(10)])
                connection.execute("insert into done values (?)", [name])
                connection.execute("update ballast set b = randomblob(?)", [random.choice([10] * 20 + [600_000])])
                connection.execute("update accounts set money = money + 1 where id = ?", [random.randrange(10)])
                if one(connection, "select sum(money) from accounts") != 0:
                    file.write(f"wrong {name}\n")
                connection.execute("commit")
                fate = "committed"
            except sqlite3.OperationalError as error:
                fate = "undecided" if error.sqlite_errorname == UNDECIDED else "aborted"
                connection.rollback()
                while fate.endswith("undecided"):
                    fate = "later-" + one(connection, "pragma plimsoll_fate")
                time.sleep(0.05)
            file.write(f"{fate} {name}\n")


def count_up(config, times, has_temporary_table):
    with closing(plimsoll_sqlite.connect(config, timeout=PATIENCE, isolation_level=None)) as connection:
        if has_temporary_table:
            connection.execute("create temp table scratch(a)")
        for _ in range(times):
            connection.execute("update t set a = a + 1")


def hold_turn(config, pipe):
    connection = plimsoll_sqlite.connect(config, timeout=PATIENCE)
    connection.execute("update t set a = -1")
    pipe.send("holds")
    pipe.recv()
    try:
        connection.commit()
        pipe.send("committed")
    except sqlite3.OperationalError as error:
        pipe.send(error.sqlite_errorname)


class FaultTest(ClusterTest):
    def setUp(self):
        self.new_cluster().start_all()
        self.db = self.leading()
        self.db.execute("create table t as select 0 as a")

    def spawn(self, target, *arguments):
        process = PROCESSES.Process(target=target, args=arguments, daemon=True)
        process.start()
        self.addCleanup(process.kill)
        return process

    def holder(self):
        pipe, other = PROCESSES.Pipe()
        process = self.spawn(hold_turn, self.cluster.config(1), other)
        self.assertEqual(pipe.recv(), "holds")
        return process, pipe

    def test_eight_processes_write_beside_a_reader(self):
        writers = [self.spawn(count_up, self.cluster.config(1), 50, number % 2) for number in range(8)]
        seen = []
        while any(writer.is_alive() for writer in writers):
            seen.append(one(self.db, "select a from t"))
        self.assertEqual(seen, sorted(seen))
        self.assertEqual(one(self.connect(2), "select a from t"), 400)

    def test_frozen_or_killed_writer_loses_its_turn_and_a_slow_one_keeps_it(self):
        process, pipe = self.holder()
        self.assert_fails("SQLITE_BUSY", self.connect(1, timeout=0), "update t set a = 1")
        os.kill(process.pid, signal.SIGSTOP)
        self.db.execute("update t set a = 2")
        os.kill(process.pid, signal.SIGCONT)
        pipe.send("commit")
        self.assertEqual(pipe.recv(), ABORTED)
        self.holder()[0].kill()
        self.db.execute("update t set a = a + 1")
        self.assertEqual(one(self.db, "select a from t"), 3)
        process, pipe = self.holder()
        self.assert_fails("SQLITE_BUSY", self.connect(1, timeout=3), "update t set a = 4")
        pipe.send("commit")
        self.assertEqual(pipe.recv(), "committed")

    def test_frozen_writer_loses_its_turn_to_transactions_that_read_first(self):
        os.kill(self.holder()[0].pid, signal.SIGSTOP)

        def commits():
            time.sleep(0.3)
            with suppress(sqlite3.OperationalError):
                return self.db.executescript("begin; select * from t; update t set a = 2; commit")
            self.db.rollback()

        wait_for("the turn", commits)
        self.assertEqual(one(self.connect(2), "select a from t"), 2)

    def test_signals_do_not_shorten_the_busy_timeout(self):
        self.db.execute("begin immediate")
        waiter = self.connect(1, timeout=2)
        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, lambda *_: None))
        self.addCleanup(signal.setitimer, signal.ITIMER_REAL, 0)
        signal.setitimer(signal.ITIMER_REAL, 0.005, 0.005)
        began = time.monotonic()
        self.assert_fails("SQLITE_BUSY", waiter, "update t set a = 1")
        self.assertGreaterEqual(time.monotonic() - began, 2)

    def commit_without_majority(self, connection):
        """Leaves a commit undecided, and returns the name of its transaction."""
        connection.executescript("pragma plimsoll_lead; begin; update t set a = a + 1; pragma busy_timeout = 0")
        name = one(connection, "pragma plimsoll_transaction")
        for node in (2, 3):
            self.cluster.signal("node", node, signal.SIGSTOP)
        with self.assertRaises(sqlite3.OperationalError) as caught:
            connection.execute("commit")
        for node in (2, 3):
            self.cluster.signal("node", node, signal.SIGCONT)
        self.assertEqual(caught.exception.sqlite_errorname, UNDECIDED)
        return name

    def test_open_cursor_does_not_repeat_an_undecided_commit(self):
        cursor = self.db.execute("select * from t, json_each('[1, 2, 3]')")
        self.commit_without_majority(self.db)
        with self.assertRaisesRegex(sqlite3.OperationalError, "interrupted"):
            self.db.execute("update t set a = 9")
        cursor.close()
        self.db.execute(f"pragma busy_timeout = {PATIENCE * 1000}")
        fate = one(self.db, "pragma plimsoll_fate")
        self.assertEqual(fate, ["aborted", "committed"][one(self.db, "select a from t")])

    def test_fate_never_answers_for_the_commit_of_another_connection(self):
        names = [self.commit_without_majority(self.db)]
        first = one(self.connect(1), f"pragma plimsoll_fate('{names[0]}')")

        def commit_elsewhere():
            with closing(self.cluster.connect(1)) as other:
                return self.commit_without_majority(other)

        with ThreadPoolExecutor() as pool:
            names.append(pool.submit(commit_elsewhere).result())
        refusal = self.assert_fails("SQLITE_ERROR", self.db, "pragma plimsoll_fate")
        self.assertRegex(refusal, f"{names[0]}.*{names[1]}")
        second = one(self.leading(2), f"pragma plimsoll_fate('{names[1]}')")
        self.assertLessEqual({first, second}, {"committed", "aborted"})
        self.assertEqual([first, second].count("committed"), one(self.connect(3), "select a from t"))

    def test_forked_child_gets_a_connection_of_its_own(self):
        child = multiprocessing.get_context("fork").Process(target=self.db.execute, args=["update t set a = 5"])
        wait_for("the writer's thread ends", lambda: len(os.listdir("/proc/self/task")) == threading.active_count())
        child.start()
        child.join()
        self.db.execute("update t set a = a + 1")
        self.assertEqual(one(self.db, "select a from t"), 6)

    def test_commit_after_a_change_of_the_leader_is_aborted(self):
        self.db.executescript("begin; update t set a = 1")
        self.leading(2).execute("update t set a = 2")
        self.assert_fails(ABORTED, self.db, "commit")
        self.assertEqual(one(self.db, "select a from t"), 2)

    def test_undecided_commit_is_resolved_also_by_the_next_engine(self):
        connection = self.connect(1, timeout=0)
        wait_for("a transaction", lambda: self.db.execute("select * from t").fetchall())
        connection.executescript("pragma busy_timeout = 100000; begin; update t set a = 1; pragma busy_timeout = 0")
        for node in (2, 3):
            self.cluster.signal("node", node, signal.SIGSTOP)
        self.assert_fails(UNDECIDED, connection, "commit")
        self.assertEqual(one(connection, "pragma plimsoll_fate"), "undecided")
        self.assert_fails("SQLITE_BUSY", connection, "select * from t")
        connection.executescript("pragma plimsoll_stale = on; pragma busy_timeout = 100000")
        self.assertEqual(one(connection, "select a from t"), 0)
        self.cluster.signal("sqlite", 1, signal.SIGKILL)
        for node in (2, 3):
            self.cluster.signal("node", node, signal.SIGCONT)
        self.cluster.start("sqlite", 1)
        fate = one(connection, "pragma plimsoll_fate")
        self.assertEqual(fate, ["aborted", "committed"][one(self.connect(2), "select a from t")])

    def test_changed_file_stops_its_engine_and_a_new_one_is_fetched(self):
        self.assertEqual(one(self.connect(3), "select a from t"), 0)
        self.assertEqual(self.cluster.signal("sqlite", 3, signal.SIGTERM), 0)
        with closing(sqlite3.connect(self.cluster.tables(3) / "main.db")) as plain:
            plain.executescript("update t set a = 9")
        self.cluster.start("sqlite", 3)
        self.assertEqual(self.cluster.processes["sqlite", 3].wait(PATIENCE), 2)
        self.assertIn("differs from the replicated database", self.cluster.log("sqlite", 3).read_text())
        shutil.rmtree(self.cluster.tables(3))
        self.cluster.start("sqlite", 3)
        self.assertEqual(one(self.connect(3), "select a from t"), 0)

    def test_no_answer_is_wrong_through_kills_and_freezes(self):
        self.db.executescript("""
            create table accounts as select key as id, 0 as money from json_each('[0,0,0,0,0,0,0,0,0,0]');
            create table done(id integer primary key);
            create table ballast as select 0 as b""")
        notes = self.cluster.directory / "notes"
        notes.touch()
        programs = {node: self.spawn(transfer, self.cluster.config(node), notes) for node in NODES}

        def await_commits():
            before = notes.read_text().count("committed")
            wait_for("further commits", lambda: notes.read_text().count("committed") >= before + 20)

        for _ in range(int(os.environ.get("FAULTS", "12"))):
            await_commits()
            node = random.choice([self.cluster.leader(), *NODES[: random.randrange(4)][-1:]])
            role = random.choice(["node", "sqlite", "program"])
            if role == "program":
                programs[node].kill()
                programs[node] = self.spawn(transfer, self.cluster.config(node), notes)
            elif random.randrange(3) == 0:
                self.cluster.signal(role, node, signal.SIGSTOP)
                await_commits()
                self.cluster.signal(role, node, signal.SIGCONT)
            else:
                self.assertEqual(self.cluster.signal(role, node, signal.SIGKILL), -signal.SIGKILL)
                self.cluster.start(role, node)
        await_commits()
        for program in programs.values():
            self.assertTrue(program.is_alive())
            program.kill()
            program.join()
        self.leading(2).execute("update t set a = 1")
        done = {str(name) for (name,) in self.db.execute("select id from done")}
        answers = [line.split() for line in notes.read_text().splitlines()]
        counts = Counter(fate for fate, _ in answers)
        print(counts)
        for fate, name in answers:
            if fate != "later-unknown":
                self.assertEqual(fate.removeprefix("later-"), "committed" if name in done else "aborted", name)
        # An engine forgets the fates only when it loads a whole copy.
        self.assertLessEqual(counts["later-unknown"], 1 + (counts["later-committed"] + counts["later-aborted"]) // 10)
        self.assertEqual(one(self.db, "select sum(money) from accounts"), 0)
        self.assert_identical_files()
