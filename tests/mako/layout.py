"""Writes Mako's YAML for three processes with three partitions. Arguments set other numbers of processes and of partitions.

Each layout has its own loopback address, so it shares no port with another layout or with the tests that run beside it."""
import os
import sys
from ipaddress import IPv4Address

ADDRESS = IPv4Address("127.1.0.0") + os.getpid()
SITES = [("s1", "localhost"), ("s2", "p1"), ("s3", "p2")][: int(sys.argv[1]) if len(sys.argv) > 1 else 3]
PARTITIONS = int(sys.argv[2]) if len(sys.argv) > 2 else 3
FIRST_PORT = 11_000

print("site:\n  server:")
for partition in range(1, PARTITIONS + 1):
    line = [f'"{site}{partition:02}:{FIRST_PORT + 100 * locale + partition}"' for locale, (site, _) in enumerate(SITES)]
    print(f"    - [{', '.join(line)}]")
print("process:")
for partition in range(1, PARTITIONS + 1):
    for site, process in SITES:
        print(f"  {site}{partition:02}: {process}")
print(f"host: {{localhost: {ADDRESS}, p1: {ADDRESS}, p2: {ADDRESS}}}")
