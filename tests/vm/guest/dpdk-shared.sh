# Two nodes commit over ports that share their interface with the kernel. The tap driver with `remote=` takes frames
# from an interface as the driver of ConnectX cards does, and has the same isolated mode.
# bound_s: 300
# qemu: -cpu max,-erms,-fsrm
# shellcheck shell=sh source=tests/vm/dpdk
. /guest/dpdk
cd /run || exit

# Node 1 has an address of its own beside the kernel's, and node 2 has the kernel's. A third host is in a namespace.
ip netns add other
ip -n other link add hub type bridge
ip -n other addr add 10.9.0.9/24 dev hub
ip -n other link set hub up
for node in 1 2; do
    ip link add "card$node" mtu 4000 type veth peer name "cable$node" netns other
    ip -n other link set "cable$node" master hub up
    ip link set "card$node" up
    # Each card answers only for its own address, as if it were in another machine.
    echo 1 >"/proc/sys/net/ipv4/conf/card$node/arp_ignore"
    configure "$node" 2 "\"--no-pci\", \"--vdev=net_tap0,iface=tap$node,remote=card$node\"" net_tap0
done
ip addr add 10.9.0.11/24 dev card1
ip addr add 10.9.0.2/32 dev card2
mkdir pages
echo kernel >pages/index.html
httpd -h pages -p 10.9.0.11:8080

start_nodes
await "a commit of lane 0" append --shard 0
await "a commit of lane 1" append --shard 1
logged 'shares card1 with the kernel'
ip -n other neigh flush dev hub
ip neigh flush dev card1
await "the kernel's ARP and TCP on a shared port" ip netns exec other timeout 5 wget -qO- http://10.9.0.11:8080/
[ "$(cat /sys/class/net/card1/mtu)" = 4000 ] || fail "the kernel's MTU has changed"
[ "$(drops 1 not_understood) $(drops 1 other_address)" = "0 0" ] || fail "node 1 has taken frames of the kernel"
kill_nodes
