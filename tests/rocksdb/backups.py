#!/usr/bin/env python3
"""Follows the RocksDB bank with a backup, while its leaders and the backup are killed. Then restores random stamps from
copies that rclone has made, and compares all rows with the digests that the bank had there."""

import argparse
import json
import os
import random
import re
import runpy
import shutil
import subprocess
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

example = SimpleNamespace(**runpy.run_path(str(Path(__file__).resolve().parents[2] / "examples/rocksdb/run")))

parser = argparse.ArgumentParser(description=__doc__)
for option in ("--bank", "--plimsoll", "--directory"):
    parser.add_argument(option, type=Path, required=True)
parser.add_argument("--no-bundles", action="store_true")
arguments = parser.parse_args()
LOAD = replace(example.FAULTS, log_mib=64, bundles=not arguments.no_bundles)
clusters = []


def new_cluster(load):
    directory = Path(tempfile.mkdtemp(prefix="bank-", dir=arguments.directory))
    clusters.append(example.Cluster(arguments.bank, arguments.plimsoll, directory, 8, load, directory / "answers"))
    return clusters[-1]


def stamp_ranges(series):
    listed = subprocess.check_output([arguments.plimsoll, "backup", series, "--moments", "--json"])
    ranges = [it["stamps"] for it in json.loads(listed)["ranges"] if it["stamps"]]
    return [[tuple(map(int, stamp.split("/"))) for stamp in ends] for ends in ranges]


def has_stamp(ranges, stamp):
    return any(first <= stamp <= last for first, last in ranges)


def copy(series, name):
    target = series.with_name(name)
    subprocess.run(["rclone", "copy", "--config=", series, target, "--exclude", "/unfinished/**"], check=True)
    return target


def run_with_kills(cluster):
    """Returns a copy from the middle of the run, and a copy from its end. Both are made under load."""
    series = cluster.directory / "series"
    command = [arguments.plimsoll, "backup", series, "--follow", "--config", cluster.directory / "node1.toml"]
    faults = example.Faults(cluster, random.randrange(1 << 32))
    for node in example.NODES:
        cluster.start(node).send("go")
    copies = []
    for number in range(1, 21):
        cluster.kill_node("backup")
        cluster.nodes["backup"] = example.Process(cluster.directory / f"backup{number}", command)
        faults.await_commits(random.randrange(100, 600))
        print(f"round {number}: {random.choice([faults.kill_leader, faults.kill_leaders_node])()}; killed the backup")
        faults.await_commits(random.randrange(100, 600))
        time.sleep(random.random())
        if number % 10 == 0:
            copies.append(copy(series, f"copy{number}"))
    laps = faults.count_commits() * 2 * LOAD.row_bytes / (LOAD.log_mib << 20)
    print(f"{faults.commits} transfers in {laps:.1f} laps of the log, {len(list(series.glob('full-*')))} full backups")
    assert laps > 1
    return copies


def check_restore(copies, stamp, digest):
    cluster = new_cluster(replace(LOAD, log_mib=512))
    for node in example.NODES:
        config = cluster.directory / f"node{node}.toml"
        config.write_text(config.read_text().replace('"bank"', '"restored"'))
    moments = set()
    restore = ["--config", config, "--through", "{}/{}".format(*stamp)]
    for copy in copies:
        planned = subprocess.check_output([arguments.plimsoll, "restore", copy, "--dry-run", *restore], text=True)
        moments.add(planned.splitlines()[0])
    assert len(moments) == 1, moments
    command = [arguments.plimsoll, "restore", random.choice(copies), *restore]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    for node in example.NODES:
        cluster.start(node)
    cluster.wait("a leader", lambda: any("rocksdb: leads" in it.log.read_text() for it in cluster.running.values()))
    # In the next epoch, no further transaction of the backup can follow.
    audits = cluster.ask(example.NODES, f"audit {stamp[0] + 1} 0")
    assert [audit["digest"] for audit in audits] == [digest] * 3, (stamp, digest, audits)
    print(f"stamp {stamp} from {len(copies)} copies: all engines have its {audits[0]['rows']} rows")
    kill_all()
    shutil.rmtree(cluster.directory)


def kill_all():
    for process in (process for cluster in clusters for process in cluster.processes()):
        process.kill()


try:
    os.environ["BANK_DIGEST_EVERY"] = str(random.randrange(150, 250))
    lost = new_cluster(LOAD)
    lost.create()
    copies = run_with_kills(lost)
    kill_all()
    logs = "".join(path.read_text() for path in lost.directory.glob("start*.log"))
    digests = {(int(e), int(t)): int(digest) for e, t, digest in re.findall(r"at (\d+)/(\d+): .* digest=(\d+)\n", logs)}
    ranges = {path: stamp_ranges(path) for path in copies}
    stamps = [stamp for stamp in digests if has_stamp(ranges[copies[-1]], stamp)]
    print(f"the last copy has {len(stamps)} of {len(digests)} stamps with a digest: {ranges[copies[-1]]}")
    for stamp in random.sample(stamps, 10):
        check_restore([path for path in copies if has_stamp(ranges[path], stamp)], stamp, digests[stamp])
    shutil.rmtree(lost.directory)
finally:
    kill_all()
