#!/usr/bin/env python3
"""Runs the RocksDB bank beside large tables, with a log of 64 MiB. Under load, a follower is replaced and gets
the lead. The audit must pass, and periodic checkpoints must read only their new files."""

import argparse
import itertools
import json
import re
import runpy
import shutil
import statistics
import subprocess
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

example = SimpleNamespace(**runpy.run_path(str(Path(__file__).resolve().parents[2] / "examples/rocksdb/run")))

parser = argparse.ArgumentParser(description=__doc__)
for option in ("--bank", "--ballast", "--plimsoll", "--directory"):
    parser.add_argument(option, type=Path, required=True)
parser.add_argument("--mib", type=int, default=4096)
arguments = parser.parse_args()
MIB = 1 << 20
LOAD = replace(example.FAULTS, log_mib=64, row_bytes=2000, election_timeout_ms=1000)
example.Cluster.wait.__globals__["PATIENCE_S"] = 600

directory = Path(tempfile.mkdtemp(prefix="bank-", dir=arguments.directory))
cluster = example.Cluster(arguments.bank, arguments.plimsoll, directory, 4, LOAD, directory / "answers")
faults = example.Faults(cluster, 1)


def plimsoll(*words, node=1, check=True):
    command = [arguments.plimsoll, *map(str, words), "--config", directory / f"node{node}.toml"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=check).stdout


def engines():
    time.sleep(0.2)
    status = json.loads(plimsoll("status", "--json", check=False) or "{}")
    return {engine["node"]: engine for engine in status.get("engines") or []}


def are_serving(*nodes):
    found = engines()
    return all(node in found and found[node]["state"] in ("ready", "leading") for node in nodes)


def figure(path, name):
    return int(re.search(rf"^{name}:\s*(\d+)", path.read_text(), re.MULTILINE)[1])


def read_by_ended_threads(node):
    """Each checkpoint has a thread of its own, and no other thread of a follower ends."""
    process = Path(f"/proc/{cluster.running[node].child.pid}")
    return figure(process / "io", "rchar") - sum(figure(io, "rchar") for io in process.glob("task/*/io"))


def manifests(node):
    found = {}
    for path in (directory / f"node{node}/checkpoints").glob("?" * 10 + "/manifest"):
        try:
            found[path.parent.name] = re.findall(r"^(file|link) (\d+) (\w+)", path.read_text(), re.MULTILINE)
        except FileNotFoundError:
            continue
    return found


def check_periodic_checkpoints(node):
    """Starts the load, which must be halted, so that no checkpoint is counted in part."""
    seen = manifests(node)
    first, before = max(seen), read_by_ended_threads(node)
    for bank in cluster.running.values():
        bank.send("go")
    cluster.wait("five checkpoints", lambda: seen.update(manifests(node)) or int(max(seen)) >= int(first) + 5)
    plimsoll("checkpoint", "--node", node)
    time.sleep(1)
    seen.update(manifests(node))
    read = read_by_ended_threads(node) - before
    names = sorted(name for name in seen if name >= first)
    lines = [(line, seen[old]) for old, name in itertools.pairwise(names) for line in seen[name]]
    new = sum(int(line[1]) for line, old_lines in lines if line[0] == "file" or line not in old_lines)
    print(f"{len(names) - 1} checkpoints have read {read / MIB:.1f} MiB; their new files have {new / MIB:.1f} MiB")
    assert read <= new + (len(names) - 1) * MIB


def time_unchanged_checkpoints(node):
    took = []
    for _ in range(7):
        plimsoll("checkpoint", "--node", node)
        took.append(engines()[node]["checkpoint_duration_s"])
    pids = [cluster.nodes[node].child.pid, cluster.running[node].child.pid]
    peaks = [figure(Path(f"/proc/{pid}/status"), "VmHWM") >> 10 for pid in pids]
    print(f"a checkpoint of unchanged tables takes {1000 * statistics.median(took):.1f} ms")
    print(f"the node and the bank have used at most {peaks} MiB of memory")


def replace_follower(node):
    cluster.kill(node)
    cluster.kill_node(node)
    for name in (f"node{node}", f"rocksdb{node}"):
        shutil.rmtree(directory / name)
    faults.await_commits(LOAD.log_mib * MIB // (2 * LOAD.row_bytes))
    began, commits = time.monotonic(), faults.count_commits()
    cluster.start(node).send("go")
    plimsoll("members", "replace", node, node=faults.leader)
    cluster.wait("the new engine", lambda: are_serving(node))
    laps = (faults.count_commits() - commits) * 2 * LOAD.row_bytes / (LOAD.log_mib * MIB)
    fetched = re.findall(r"fetched a checkpoint of (\d+) MiB", cluster.nodes[node].log.read_text())
    print(f"node {node} is replaced after {time.monotonic() - began:.0f} s and {laps:.1f} laps of the log")
    print(f"it has fetched checkpoints of {fetched} MiB")


try:
    subprocess.run([arguments.ballast, directory / "tables", str(arguments.mib)], check=True)
    plimsoll("import", directory / "tables")
    shutil.rmtree(directory / "tables")
    for node in example.NODES:
        cluster.start(node).send("go")
    cluster.wait("three engines", lambda: are_serving(*example.NODES))
    faults.await_commits(100)
    plimsoll("checkpoint", "--within", 600)
    follower = next(node for node in reversed(example.NODES) if engines()[node]["state"] == "ready")
    cluster.ask(example.NODES, "halt")
    time_unchanged_checkpoints(follower)
    check_periodic_checkpoints(follower)
    replace_follower(follower)
    plimsoll("transfer", "--shard", 0, "--to", follower)
    cluster.wait("the new leader", lambda: faults.count_commits() > 0 and faults.leader == follower)
    faults.await_commits(1000)
    audit = cluster.audit()
    assert audit["committed"] == faults.count_commits() and audit["rows"] > arguments.mib * 64
    print(f"all {faults.commits} committed transfers are in all databases")
finally:
    for process in cluster.processes():
        process.kill()
