"""Runs processes of engine.cc through late starts, pauses, takeovers and second runs.

scenarios.py ENGINE [SCENARIO..]
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

BOUND_S = 90
NAMES = ["localhost", "p1", "p2"]


def await_that(what, holds):
    until = time.monotonic() + BOUND_S
    while not (result := holds()):
        assert time.monotonic() < until, f"timed out: {what}"
        time.sleep(0.02)
    return result


class Process:
    def __init__(self, cluster, name, variables):
        self.name = name
        self.files = cluster.root / f"{len(cluster.processes)}-{name}"
        environment = {**os.environ, "PLIMSOLL_DATA_DIR": str(cluster.root / "data"), **variables}
        command = [sys.argv[1], "-f", cluster.root / "layout.yml", "-P", name]
        with open(f"{self.files}.out", "w") as out, open(f"{self.files}.err", "w") as err:
            self.child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=out, stderr=err, env=environment)

    def send(self, *commands):
        self.child.stdin.write("".join(f"{command}\n" for command in commands).encode())
        self.child.stdin.flush()

    def lines(self, event=""):
        whole = Path(f"{self.files}.out").read_text().split("\n")[:-1]
        return [line.strip() for line in whole if line.startswith(event)]

    def timestamps(self, event):
        return sorted(int(line.split()[2]) for line in self.lines(event))

    def errors(self):
        return Path(f"{self.files}.err").read_text()

    def expect(self, *lines):
        await_that(f"{self.name} prints {lines}", lambda: set(lines) <= set(self.lines()))

    def expect_error(self, text):
        await_that(f"{self.name} reports {text!r}", lambda: text in self.errors())

    def expect_end(self, reason):
        assert self.child.wait(BOUND_S) == 1
        assert "this process ends" in self.errors() and reason in self.errors()

    def stop(self, code=0):
        self.child.stdin.close()
        assert self.child.wait(BOUND_S) == code

    def kill(self):
        self.child.kill()
        self.child.wait()


class Cluster:
    def __init__(self, root):
        self.root = root
        self.processes = []

    def lay_out(self, processes, partitions):
        layout = [sys.executable, Path(__file__).with_name("layout.py"), str(processes), str(partitions)]
        (self.root / "layout.yml").write_bytes(subprocess.check_output(layout))

    def start(self, name, **variables):
        self.processes.append(Process(self, name, variables))
        return self.processes[-1]

    def start_three(self, **variables):
        self.lay_out(3, 2)
        leader = self.start(NAMES[0], **variables)
        leader.expect("started")
        return [leader, *(self.start(name, **variables) for name in NAMES[1:])]


def next_leader(processes):
    return await_that("a new leader", lambda: [process for process in processes if process.lines("election 1")])[0]


def batch(partition, *ids):
    return " ".join(map(str, ["batch", partition, len(ids), *ids]))


def late_followers_get_the_whole_run_and_the_next_run_begins_afresh(cluster):
    cluster.lay_out(3, 2)
    for run in (1, 2):
        timestamps = [run * 100 + step for step in range(5)]
        leader = cluster.start("localhost")
        leader.send(*(f"log {timestamp % 2} {timestamp}" for timestamp in timestamps))
        leader.expect(f"accepted 0 {timestamps[-1]}")
        followers = [cluster.start(name) for name in NAMES[1:]]
        leader.expect("election 1")
        leader.send("end")
        for process in [leader, *followers]:
            process.expect("end 0", "end 1")
        for process in [leader, *followers]:
            process.stop()
        assert leader.lines("election") == ["election 1"] and not leader.lines("replayed")
        for follower in followers:
            assert follower.timestamps("replayed") == timestamps
            assert not follower.lines("election") and not follower.lines("backwards")
    for process, name in zip([leader, *followers], NAMES, strict=True):
        aside = cluster.root / "data" / "shard-0" / f"{name}.ended-1"
        assert (aside / "identity.toml").exists() and str(aside) in process.errors()
    assert "partition 0: locale 0 " in leader.errors() and "shard 0" not in leader.errors()


def paused_leader_leaves_no_gap_and_ends(cluster):
    leader, *followers = cluster.start_three()
    leader.send("stream")
    for follower in followers:
        follower.expect("replayed 0 20")
    leader.child.send_signal(signal.SIGSTOP)
    successor = next_leader(followers)
    successor.send("mark", "outcomes 1")
    await_that("the mark is safe", lambda: successor.lines("outcomes 1 1 "))
    leader.child.send_signal(signal.SIGCONT)
    leader.expect_end("its engine goes on submitting")
    assert " is lost: " in leader.errors() and "raise PLIMSOLL_ELECTION_TIMEOUT_MS" in leader.errors()
    for follower in followers:
        follower.expect("mark 0 0", "mark 1 0")
    replayed = successor.timestamps("replayed")
    assert replayed == list(range(1, len(replayed) + 1))
    assert all(follower.timestamps("replayed") == replayed for follower in followers)


def survivors_cut_alike_and_leadership_moves_on_request_after_the_replay(cluster):
    leader, *followers = cluster.start_three()
    leader.send("log 0 10", "log 1 15", "log 0 20", "log 1 25", "log 0 30", "outcomes 0", "outcomes 1")
    leader.expect("outcomes 0 3 0 0 0", "outcomes 1 2 0 0 0")
    leader.kill()
    successor = next_leader(followers)
    successor.send("mark", "log 0 40", "log 1 40")
    for follower in followers:
        follower.expect("mark 0 0", "mark 1 0")
        assert [timestamp for timestamp in follower.timestamps("replayed") if timestamp < 40] == [10, 15, 20, 25]
        assert not follower.lines("backwards")
        follower.expect_error("partition 0: 1 deferred logs were dropped")

    again = cluster.start("localhost", HELD="1")
    again.send("log 0 1")
    again.expect("refused 0 1")
    other = next(follower for follower in followers if follower is not successor)
    other.send("prefer 0")
    other.expect("preferred")
    # Time for a wrong move.
    time.sleep(1)
    successor.send("log 0 50", "outcomes 0")
    successor.expect("outcomes 0 3 0 0 1")
    assert successor.lines("election") == ["election 1"]
    again.send("release")
    again.expect("election 1", "replayed 1 25", "replayed 1 40")
    successor.expect("election 0")
    assert 30 not in again.timestamps("replayed")


def takeover_keeps_every_transaction_up_to_the_cut(cluster):
    leader, *followers = cluster.start_three()
    # The cut is 50. Several threads fill the logs of partition 1, so their ids overlap.
    leader.send(batch(0, 10, 30, 50), batch(1, 20, 80, 40), batch(1, 45), batch(1, 50, 70), batch(1, 60))
    leader.send("outcomes 0", "outcomes 1")
    leader.expect("outcomes 0 1 0 0 0", "outcomes 1 4 0 0 0")
    leader.kill()
    answered = [10, 20, 30, 40, 45, 50, 50]
    successor = next_leader(followers)
    assert successor.timestamps("transaction") == answered
    successor.send("mark", batch(0, 91), batch(1, 101), "end")
    for follower in followers:
        follower.expect("end 0", "end 1")
        assert follower.timestamps("transaction") == answered + ([] if follower is successor else [91, 101])
        assert "partition 1: 3 deferred logs were dropped" in follower.errors()


def split_log_is_replayed_once_if_the_new_leader_marks_no_epoch(cluster):
    leader, *followers = cluster.start_three()
    leader.send(batch(0, 10, 30), batch(1, 20, 40), "outcomes 0", "outcomes 1")
    leader.expect("outcomes 0 1 0 0 0", "outcomes 1 1 0 0 0")
    leader.kill()
    successor = next_leader(followers)
    assert successor.timestamps("transaction") == [10, 20, 30]
    successor.send("log 0 50", "log 1 60", "end")
    for follower in followers:
        follower.expect("end 0", "end 1")
        assert follower.timestamps("transaction") == [10, 20, 30, 40] and not follower.lines("backwards")


def unfinished_run_keeps_every_transaction_up_to_the_cut(cluster):
    leader, *followers = cluster.start_three()
    leader.send(batch(0, 10, 30), batch(1, 20, 40))
    followers[0].expect("deferred 0 30", "deferred 1 40")
    followers[0].stop()
    leader.send("end-one 1")
    followers[1].expect("end 1")
    for follower in followers:
        assert follower.timestamps("transaction 1") == [20]


def log_in_another_format_is_dropped_whole_with_the_reason(cluster):
    leader, *followers = cluster.start_three()
    leader.send("log 0 10", "foreign 1 20", "outcomes 0", "outcomes 1")
    leader.expect("outcomes 0 1 0 0 0", "outcomes 1 1 0 0 0")
    leader.kill()
    next_leader(followers).send("mark")
    for follower in followers:
        follower.expect("mark 1 0")
        follower.expect_error("only logs in Mako's format can be split")


def lost_log_is_counted_and_fences_all_partitions_until_a_new_epoch(cluster):
    cluster.lay_out(1, 2)
    process = cluster.start("localhost")
    process.expect("election 1")
    process.send("log 1 1", "too-long", "log 1 2", "mark", "log 1 3", "outcomes 0", "outcomes 1")
    process.expect("refused 1 2", "accepted 1 3", "outcomes 0 1 1 1 0", "outcomes 1 3 1 1 0")
    process.expect_error("partition 1: log 2 is lost")
    process.send("too-long", "log 0 4")
    process.stop(code=3)
    process = cluster.start("localhost")
    process.send("log 0 5", "too-long", "end")
    process.expect_end("it has lost 2 logs")
    assert "less than 64 MiB" in process.errors() and "TIMEOUT" not in process.errors()


def new_run_on_an_interrupted_one_ends_with_the_reason(cluster):
    cluster.lay_out(1, 2)
    process = cluster.start("localhost")
    process.send("loaded", "log 0 50", "log 1 60")
    process.expect("own 0 50", "own 1 60")
    process.kill()
    process = cluster.start("localhost")
    process.send("log 0 1")
    process.expect_end("a new name in PLIMSOLL_RUN")
    cluster.lay_out(1, 3)
    process = cluster.start("localhost")
    process.send("log 0 1")
    process.expect_end("an unfinished run with 2 partitions, and Mako's files have 3")


def start_on_an_interrupted_run_of_three_advises_a_new_run(cluster):
    processes = cluster.start_three()
    processes[0].send("loaded", "log 0 5000", "log 1 6000")
    processes[0].expect("own 0 5000", "own 1 6000")
    for process in processes:
        process.kill()
    # The followers start first, so another process leads when the preferred one submits.
    followers = [cluster.start(name) for name in NAMES[1:]]
    for follower in followers:
        follower.expect("started")
    again = cluster.start("localhost")
    again.send("stream")
    again.expect_end("a new name in PLIMSOLL_RUN")
    assert "TIMEOUT" not in again.errors()


def default_timeout_keeps_a_paused_leader_and_replaces_a_killed_one(cluster):
    leader, *followers = cluster.start_three(PLIMSOLL_ELECTION_TIMEOUT_MS="")
    leader.send("log 0 10", "outcomes 0")
    leader.expect("outcomes 0 1 0 0 0")
    leader.child.send_signal(signal.SIGSTOP)
    time.sleep(1)
    leader.child.send_signal(signal.SIGCONT)
    leader.send("log 0 20", "outcomes 0")
    await_that("the outcome", lambda: len(leader.lines("outcomes")) == 2)
    assert leader.lines("outcomes")[1] == "outcomes 0 2 0 0 0" and leader.lines("election") == ["election 1"]
    leader.kill()
    next_leader(followers)


def overflow_of_a_commit_id_names_the_changes_to_mako(cluster):
    cluster.lay_out(1, 2)
    process = cluster.start("localhost")
    process.send("log 0 3400000000")
    process.expect_error("commit id 3400000000 times ten overflows")
    assert 'under "Take over" in docs/mako.md' in process.errors()


SCENARIOS = [
    late_followers_get_the_whole_run_and_the_next_run_begins_afresh,
    paused_leader_leaves_no_gap_and_ends,
    survivors_cut_alike_and_leadership_moves_on_request_after_the_replay,
    takeover_keeps_every_transaction_up_to_the_cut,
    split_log_is_replayed_once_if_the_new_leader_marks_no_epoch,
    unfinished_run_keeps_every_transaction_up_to_the_cut,
    log_in_another_format_is_dropped_whole_with_the_reason,
    lost_log_is_counted_and_fences_all_partitions_until_a_new_epoch,
    new_run_on_an_interrupted_one_ends_with_the_reason,
    start_on_an_interrupted_run_of_three_advises_a_new_run,
    default_timeout_keeps_a_paused_leader_and_replaces_a_killed_one,
    overflow_of_a_commit_id_names_the_changes_to_mako,
]


def run(scenario):
    with tempfile.TemporaryDirectory() as root:
        cluster = Cluster(Path(root))
        try:
            scenario(cluster)
        except BaseException:
            for process in cluster.processes:
                print(f"-- {process.files.name}", *process.lines()[-20:], process.errors()[-4000:], sep="\n")
            raise
        finally:
            for process in cluster.processes:
                process.kill()
    print(scenario.__name__.replace("_", " "))


for each in SCENARIOS:
    if len(sys.argv) == 2 or each.__name__.startswith(tuple(sys.argv[2:])):
        run(each)
