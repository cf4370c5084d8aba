"""Prints free ports: two for each of NODES nodes, which are given. The port after each one is free, too."""

import random
import socket
import sys

# Below the ports of outgoing connections, and of the other tests, which may run at the same time.
PORTS = range(2_000, 7_000)

found = []
while len(found) < 2 * int(sys.argv[1]):
    with socket.socket() as first, socket.socket() as second:
        port = random.choice(PORTS)
        try:
            first.bind(("127.0.0.1", port))
            second.bind(("127.0.0.1", port + 1))
        except OSError:
            continue
    if all(abs(port - other) > 1 for other in found):
        found.append(port)
print(*found)
