#!/usr/bin/env python3
"""Follows the RocksDB bank with a backup, through kills, stalls and second writers. Then restores random stamps and
times from copies that rclone has made, into logs of the same size. The rows must match the bank's digests and answers.
"""

import argparse
import bisect
import json
import os
import random
import re
import runpy
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

example = SimpleNamespace(**runpy.run_path(str(Path(__file__).resolve().parents[2] / "examples/rocksdb/run")))

parser = argparse.ArgumentParser(description=__doc__)
for option in ("--bank", "--plimsoll", "--directory"):
    parser.add_argument(option, type=Path, required=True)
parser.add_argument("--no-bundles", action="store_true")
parser.add_argument("--ballast", type=Path, help="the program that makes the first tables")
parser.add_argument("--mib", type=int, default=0, help="the length of these tables")
parser.add_argument("--laps", type=int, default=2)
parser.add_argument("--restores", type=int, default=10, help="of stamps, and of times")
arguments = parser.parse_args()
LOAD = replace(example.FAULTS, log_mib=64, bundles=not arguments.no_bundles, election_timeout_ms=1000)
ROUNDS = 20
THREADS = 8
PRECISION_S = 2
MIB = 1 << 20
# Imitates a filesystem that passes no locks between machines.
WITHOUT_LOCKS = ["strace", "-D", "-f", "--seccomp-bpf", "-o/dev/null", "-etrace=flock", "-einject=flock:retval=0"]
example.Cluster.wait.__globals__["PATIENCE_S"] = 900
clusters = []
# Times, each with the length that the answers had reached by then.
samples = []


def new_cluster():
    directory = Path(tempfile.mkdtemp(prefix="bank-", dir=arguments.directory))
    answers = directory / "answers"
    clusters.append(example.Cluster(arguments.bank, arguments.plimsoll, directory, THREADS, LOAD, answers))
    return clusters[-1]


def plimsoll(*words, check=True):
    return subprocess.run([arguments.plimsoll, *words], stdout=subprocess.PIPE, text=True, check=check)


def sample_answers(cluster):
    while cluster.answers.exists():
        samples.append((time.time(), cluster.answers.stat().st_size // example.ANSWER_BYTES * example.ANSWER_BYTES))
        time.sleep(0.05)


def answers_at(cluster, moment):
    at = bisect.bisect(samples, (moment,))
    return cluster.answers.read_bytes()[: samples[at - 1][1] if at else 0]


def list_ranges(series):
    return json.loads(plimsoll("backup", series, "--moments", "--json").stdout)["ranges"]


def has_stamp(ranges, stamp):
    ends = [[tuple(map(int, end.split("/"))) for end in it["stamps"]] for it in ranges if it["stamps"]]
    return any(first <= stamp <= last for first, last in ends)


def copy(series):
    target = series.with_name("copy")
    subprocess.run(["rclone", "copy", "--config=", series, target, "--exclude", "/unfinished/**"], check=True)
    return target


class Follower:
    def __init__(self, cluster):
        self.cluster = cluster
        self.series = cluster.directory / "series"
        self.stalls = []

    def start(self, node=1, prefix=()):
        config = self.cluster.directory / f"node{node}.toml"
        command = [*prefix, arguments.plimsoll, "backup", self.series, "--follow", "--config", config]
        process = example.Process(self.cluster.directory / f"backup-{time.monotonic_ns()}", command)
        self.cluster.nodes["backup"] = process
        return process

    def await_text(self, process, text):
        self.cluster.wait(f"the backup to say {text!r}", lambda: text in process.log.read_text())

    def kill(self):
        self.cluster.kill_node("backup")
        self.start()
        return "killed the backup"

    def while_stopped(self, action):
        """The banks pause after a few commits, so that the log does not overtake the backup."""
        stalled = self.cluster.nodes.pop("backup")
        stalled.child.send_signal(signal.SIGSTOP)
        try:
            time.sleep(0.2)
            self.cluster.ask(example.NODES, "halt")
            action()
        finally:
            stalled.child.send_signal(signal.SIGCONT)
        for bank in self.cluster.running.values():
            bank.send("go")
        return stalled

    def stall(self):
        def wait():
            time.sleep(PRECISION_S + 1)
            self.stalls.append(time.time())
            time.sleep(1)

        self.cluster.nodes["backup"] = self.while_stopped(wait)
        return "stalled the backup"

    def replace(self):
        self.await_text(self.cluster.nodes["backup"], "the backup c")
        first = self.while_stopped(lambda: self.await_text(self.start(2, WITHOUT_LOCKS), "continues after"))
        assert first.child.wait(120) == 2 and "has taken over" in first.log.read_text(), first.log.read_text()
        return "replaced a hung backup by a second writer"


def run_with_faults(cluster):
    """Returns the follower, and a copy that was made under load in the middle of the run, and again at its end."""
    faults = example.Faults(cluster, random.randrange(1 << 32))
    threading.Thread(target=sample_answers, args=[cluster], daemon=True).start()
    for node in example.NODES:
        cluster.start(node).send("go")
    faults.await_commits(100)
    follower = Follower(cluster)
    follower.await_text(follower.start(), "can restore")
    before = (faults.count_commits(), bytes_in(follower.series))
    commits_per_round = arguments.laps * LOAD.log_mib * MIB // (2 * LOAD.row_bytes) // ROUNDS
    for number in range(1, ROUNDS + 1):
        done = [random.choice([faults.kill_leader, faults.kill_leaders_node])(), follower.kill()]
        faults.await_commits(commits_per_round // 2)
        if number % 4 == 0:
            done.append(follower.stall() if number % 8 else follower.replace())
        faults.await_commits(commits_per_round // 2)
        print(f"round {number}: {'; '.join(done)}")
        if number == ROUNDS // 2:
            copy(follower.series)
    archive = copy(follower.series)
    entries = (faults.count_commits() - before[0]) * 2 * LOAD.row_bytes
    grown = bytes_in(follower.series) - before[1]
    fulls = len(list(follower.series.glob("full-*")))
    print(f"{entries >> 20} MiB of rows in {entries / LOAD.log_mib / MIB:.1f} laps of the log, {fulls} full backups")
    print(f"the series has grown by {grown >> 20} MiB, which is {grown / entries:.2f} times the rows")
    return follower, archive


def bytes_in(directory):
    finished = (path for path in directory.rglob("*") if "unfinished" not in path.parts)
    return sum(path.stat().st_size for path in finished if path.is_file())


def restore(archive, moment, answers, nodes):
    """Returns the audit of a restored cluster, or None if the moment is refused."""
    cluster = new_cluster()
    for node in nodes:
        config = cluster.directory / f"node{node}.toml"
        text = config.read_text().replace('"bank"', '"restored"')
        config.write_text(re.sub(rf"\[\[member\]\]\nid = [^1-{len(nodes)}]\n.*\n.*\n", "", text))
    cluster.answers.write_bytes(answers)
    done = plimsoll("restore", archive, "--config", cluster.directory / "node1.toml", "--through", moment, check=False)
    audits = [None]
    if done.returncode == 0:
        for node in nodes:
            cluster.start(node)
        cluster.wait("a leader", lambda: any("rocksdb: leads" in it.log.read_text() for it in cluster.running.values()))
        epoch = int(re.search(r"transactions through (\d+)/", done.stdout)[1])
        # In the next epoch, no further transaction of the backup can follow.
        audits = cluster.ask(nodes, f"audit {epoch + 1} 0")
        assert all(it == audits[0] for it in audits) and audits[0]["surplus"] == 0, audits
        assert audits[0]["rows"] >= arguments.mib * 64, audits
    kill_all()
    shutil.rmtree(cluster.directory)
    return audits[0]


def check_stamps(lost, archive):
    logs = "".join(path.read_text() for path in lost.directory.glob("start*.log"))
    digests = {(int(e), int(t)): int(digest) for e, t, digest in re.findall(r"at (\d+)/(\d+): .* own=(\d+)\n", logs)}
    ranges = list_ranges(archive)
    stamps = [stamp for stamp in digests if has_stamp(ranges, stamp)]
    print(f"the copy has {len(stamps)} of {len(digests)} stamps with a digest: {ranges}")
    # Only the last stamp, which has the longest log, gets three nodes.
    for stamp in [max(stamps), *random.sample(stamps, arguments.restores - 1)]:
        audit = restore(archive, "{}/{}".format(*stamp), b"", example.NODES if stamp == max(stamps) else (1,))
        assert audit and audit["own"] == digests[stamp], (stamp, digests[stamp], audit)
        print(f"stamp {stamp}: the engines have its {audit['rows']} rows")


def check_times(lost, archive, stalls):
    ranges = [[datetime.fromisoformat(end).timestamp() for end in it["times"]] for it in list_ranges(archive)]
    moments = [*stalls, *(random.uniform(*random.choice(ranges)) for _ in range(3 * arguments.restores))]
    restored = 0
    for moment in moments:
        text = datetime.fromtimestamp(moment, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        audit = restore(archive, text, answers_at(lost, moment - PRECISION_S), (1,))
        print(f"time {text}: {f'the engine has all {audit["committed"]} answered transfers' if audit else 'refused'}")
        if audit:
            # Each thread may have committed a transfer without an answer, also at each kill.
            most = answers_at(lost, moment + 0.1).count(b"+") + THREADS * (ROUNDS + 1)
            assert audit["contradicted"] == 0 and audit["receipts"] <= most, audit
            restored += 1
        if restored == arguments.restores:
            return
    raise AssertionError(f"only {restored} of {len(moments)} times restore")


def kill_all():
    for process in (process for cluster in clusters for process in cluster.processes()):
        process.kill()


try:
    os.environ["BANK_DIGEST_EVERY"] = str(random.randrange(150, 250) * arguments.laps // 2)
    lost = new_cluster()
    if arguments.ballast:
        subprocess.run([arguments.ballast, lost.directory / "tables", str(arguments.mib)], check=True)
        plimsoll("import", lost.directory / "tables", "--config", lost.directory / "node1.toml")
        shutil.rmtree(lost.directory / "tables")
    else:
        lost.create()
    follower, archive = run_with_faults(lost)
    kill_all()
    del os.environ["BANK_DIGEST_EVERY"]
    plimsoll("backup", follower.series, "--verify")
    for name in ("series", "node1", "node2", "node3", "rocksdb1", "rocksdb2", "rocksdb3"):
        shutil.rmtree(lost.directory / name)
    check_stamps(lost, archive)
    check_times(lost, archive, follower.stalls)
    shutil.rmtree(lost.directory)
finally:
    kill_all()
