# Two nodes commit over DPDK's own PCI drivers. All emulated cards are on one hub, where the kernel has a card too.
# bound_s: 500
# kernel: intel_iommu=on iommu=pt
# qemu: -cpu max,-erms,-fsrm -machine q35 -device intel-iommu,intremap=off
# qemu: -object memory-backend-ram,id=m0,size=768M -numa node,nodeid=0,cpus=0,memdev=m0
# qemu: -object memory-backend-ram,id=m1,size=768M -numa node,nodeid=1,cpus=1,memdev=m1
# qemu: -netdev hubport,id=e1,hubid=9 -device e1000,netdev=e1,addr=11,bus=pcie.0,romfile=
# qemu: -netdev hubport,id=e2,hubid=9 -device e1000,netdev=e2,addr=12,bus=pcie.0,romfile=
# qemu: -netdev hubport,id=x1,hubid=9 -device vmxnet3,netdev=x1,addr=13,bus=pcie.0,romfile=
# qemu: -netdev hubport,id=x2,hubid=9 -device vmxnet3,netdev=x2,addr=14,bus=pcie.0,romfile=
# qemu: -netdev hubport,id=k,hubid=9 -device virtio-net-pci,netdev=k,addr=15,bus=pcie.0,romfile=
# qemu: -device pxb-pcie,id=far,bus=pcie.0,addr=16,bus_nr=128,numa_node=1
# qemu: -device pcie-root-port,id=r1,bus=far,chassis=1,addr=0 -device pcie-root-port,id=r2,bus=far,chassis=2,addr=1
# qemu: -netdev hubport,id=v1,hubid=9 -device virtio-net-pci,netdev=v1,bus=r1,disable-legacy=on,iommu_platform=on,romfile=
# qemu: -netdev hubport,id=v2,hubid=9 -device virtio-net-pci,netdev=v2,bus=r2,disable-legacy=on,iommu_platform=on,romfile=
# shellcheck shell=sh source=tests/vm/dpdk
. /guest/dpdk
cd /run || exit
# The emulated IOMMU does not remap interrupts.
echo 1 >/sys/module/vfio_iommu_type1/parameters/allow_unsafe_interrupts

# use_card NODE DRIVER ADDRESS LANES [KEY..]
use_card() {
    node=$1 address=$3 lanes=$4 device=/sys/bus/pci/devices/$3
    if [ -e "$device/driver" ]; then echo "$address" >"$device/driver/unbind"; fi
    echo "$2" >"$device/driver_override"
    echo "$address" >/sys/bus/pci/drivers_probe
    shift 4
    configure "$node" "$lanes" "\"-a\", \"$address\"" "$address" "$@"
}

has_free_pages() {
    grep -q "HugePages_Free: *$1$" /proc/meminfo
}

has_missed() {
    [ "$(drops 1 port_missed)" -gt 0 ] && grep -q 'has lost .* a receive queue was full' 1.log
}

kernel=$(basename /sys/bus/pci/devices/0000:00:15.0/virtio*/net/*)
ip link set "$kernel" up
ip link add link "$kernel" name tagged type vlan id 7
ip addr add 10.9.0.9/24 dev tagged
ip link set tagged up

echo "== without an IOMMU, node and doctor ask for huge pages"
use_card 1 uio_pci_generic 0000:00:11.0 1
if plimsoll node --config 1.toml 2>1.log; then fail "the node ran without a port"; fi
logged 'no IOMMU, so DPDK needs huge pages for it: sysctl vm.nr_hugepages'
plimsoll doctor --config 1.toml | grep 'no IOMMU, so DPDK needs huge pages' || fail "doctor does not name huge pages"

echo "== e1000: frames of full length in a VLAN, over uio and vfio"
echo 128 >/proc/sys/vm/nr_hugepages
use_card 1 uio_pci_generic 0000:00:11.0 1 'mtu = 9000' 'vlan = 7'
use_card 2 vfio-pci 0000:00:12.0 1 'mtu = 9000' 'vlan = 7'
start_nodes
await "a commit" append
[ "$(drops 1 scattered) $(drops 2 scattered)" = "0 0" ] || fail "frames did not fit their buffers"
if grep 'does not carry' 1.log 2.log; then fail "the link uses shorter datagrams"; fi
await "an answer to ping" ping -c 1 -W 2 -s 1001 10.9.0.2
kill_nodes
await "the huge pages of killed nodes" has_free_pages 128

echo "== virtio: a VLAN that the card filters, and memory on the card's NUMA node"
use_card 1 vfio-pci 0000:81:00.0 1 'vlan = 7'
use_card 2 vfio-pci 0000:82:00.0 1 'vlan = 7'
start_nodes
await "a commit" append
logged 'frames on NUMA node 1'
[ "$(cat /sys/devices/system/node/node1/hugepages/hugepages-2048kB/free_hugepages)" -le 58 ] || fail "node 1 has no frames"
kill_nodes

echo "== vmxnet3: two lanes without flow rules, and the port's drops"
use_card 1 vfio-pci 0000:00:13.0 2 'vlan = 7' 'queue_frames = 100'
use_card 2 vfio-pci 0000:00:14.0 2 'vlan = 7' 'queue_frames = 100'
start_nodes
await "a commit of lane 0" append --shard 0
await "a commit of lane 1" append --shard 1
logged 'no flow rule: .'
ip neigh flush dev tagged
await "an answer to ping" ping -c 1 -W 2 10.9.0.1
kill -STOP "$first"
ping -q -c 400 -i 0.001 -W 1 10.9.0.1
kill -CONT "$first"
await "the port's drops in metrics and log" has_missed
kill_nodes
