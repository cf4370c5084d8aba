# Three nodes that prefer RDMA to TCP, on a fabric with faults: the choice of device and address, the traffic class,
# a port that is down, and a cable that drops everything. Node 1 has the device rxe1, and the others share rxe2.
# bound_s: 300
# shellcheck shell=dash disable=SC1091
set -e
# The first device has an address, but not that of a node.
. /guest/rxe
. /guest/rxe-pair
# The port of node 1 has another address, with a lower GID.
ip addr del 10.98.0.1/24 dev veth1
ip addr add 192.168.7.1/24 dev veth1
ip addr add 10.98.0.1/24 dev veth1
ip route replace 10.98.0.2/32 dev veth1 src 10.98.0.1 table 12
# Only RoCE takes the pair. TCP to node 1 stays local.
ip rule add pref 5 ipproto 6 lookup local

fail() {
    echo "$1"
    tail -n 25 ./*.log
    exit 1
}

# Waits until the output of a command has a text.
await() {
    text=$1
    shift
    for _ in $(seq 60); do
        if "$@" 2>&1 | grep -q "$text"; then return; fi
        sleep 1
    done
    "$@" || true
    fail "no '$text' from: $*"
}

start() {
    plimsoll node --config "$1.toml" 2>"$1.log" &
}

# TCP has other addresses than RDMA, as with a management network. Only node 1 finds its device by member.peer.
for node in 1 2 3; do
    {
        printf 'cluster = "fabric"\nnode = %d\ndata_dir = "data%d"\nlink = ["rdma", "tcp"]\n' "$node" "$node"
        printf '[security]\ninsecure = true\n'
        printf '[memory]\nbuffer_mib = 16\n[log]\nsegment_mib = 8\ncapacity_mib = 16\n'
        printf '[raft]\nelection_timeout_ms = 3000\nheartbeat_ms = 300\n'
        # A lane that blocks arms its completion queue, which is an ioctl on Soft-RoCE.
        if [ "$node" = 2 ]; then printf '[cpu]\nbusy_poll = true\n'; fi
        printf '[rdma]\nslots = 64\nslot_bytes = 4096\ntraffic_class = 106\n'
        if [ "$node" != 1 ]; then echo 'address = "10.98.0.2"'; fi
        printf '[[member]]\nid = 1\npeer = "10.98.0.1:7101"\nclient = "127.0.0.1:7201"\n'
        for id in 2 3; do printf '[[member]]\nid = %d\npeer = "127.0.0.1:710%d"\nclient = "127.0.0.1:720%d"\n' $id $id $id; done
    } >"$node.toml"
done
plimsoll create --config 2.toml >/dev/null
status() {
    plimsoll status --config 2.toml
}

# The filter passes RoCE with the traffic class to band 1, and all other RoCE to band 3.
tc qdisc add dev veth1 root handle 1: prio priomap 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1
tc filter add dev veth1 parent 1: protocol ip prio 1 u32 match ip dport 4791 0xffff match ip tos 106 0xff flowid 1:1
tc filter add dev veth1 parent 1: protocol ip prio 2 u32 match ip dport 4791 0xffff flowid 1:3
packets() {
    tc -s class show dev veth1 | grep -A 1 "prio 1:$1 " | sed -n 's/.*bytes \([0-9]*\) pkt.*/\1/p'
}
start 2
second=$!
start 3
start 1
first=$!
await "all is well" status
grep -q 'opened device rxe1, port 1, GID ::ffff:10.98.0.1$' 1.log || fail "node 1 has not chosen its peer address"
grep -q 'opened device rxe2' 2.log || fail "node 2 has not chosen rdma.address"
echo "$(packets 1) packets with the traffic class, $(packets 3) without"
[ "$(packets 1)" -gt 0 ] || fail "no packet has the traffic class"
[ "$(packets 3)" = 0 ] || fail "packets lack the traffic class"
plimsoll doctor --config 1.toml >doctor.log || true
grep -q 'rxe1 port 1, GID . (RoCE v2) 10.98.0.1' doctor.log || fail "doctor does not name the choice"

# From here on, a verb on the lane of node 2 would be an ioctl, and a look at sysfs an openat.
lane=$(grep -l '^lane-0$' /proc/"$second"/task/*/comm | cut -d / -f 5)
strace -qq -e signal=none -e trace=ioctl,openat,accept4 -o trace -p "$lane" &
tracer=$!

# The ports stay up, but nothing passes. Connecting a queue pair then sleeps for a second, and fails.
tc qdisc replace dev veth1 root netem loss 100%
ip neigh flush all
kill -9 "$first"
wait "$first" || true
start 1
first=$!
await "node 1: ibv_modify_qp to ready to receive.*check that 10.98.0.2 reaches 10.98.0.1" cat 2.log
await "node 1 is not reached over the preferred link rdma" status
echo record | plimsoll append --config 2.toml --timeout 30
tc qdisc del dev veth1 root
await "all is well" status

# A node whose port is down offers nothing.
ip link set veth2 down
kill -9 "$first"
wait "$first" || true
start 1
await "rxe1 port 1 is down" cat 1.log
await "is not reached over the preferred link rdma" status
ip link set veth2 up
ip route replace 10.98.0.1/32 dev veth2 src 10.98.0.2 table 21
await "all is well" status

kill -INT "$tracer"
wait "$tracer" || true
grep -q '^accept4' trace || fail "strace has seen no connection"
if grep -E '^(ioctl|openat)' trace | grep -v FIONBIO; then fail "the lane made these calls"; fi
