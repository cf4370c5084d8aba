# With its drop-in, the service commits over a card that is bound to vfio-pci.
# init: systemd
# bound_s: 300
# kernel: intel_iommu=on iommu=pt
# qemu: -cpu max,-erms,-fsrm -machine q35 -device intel-iommu,intremap=off
# qemu: -netdev hubport,id=e1,hubid=9 -device e1000,netdev=e1,addr=11,bus=pcie.0,romfile=
# qemu: -netdev hubport,id=e2,hubid=9 -device e1000,netdev=e2,addr=12,bus=pcie.0,romfile=
# shellcheck shell=sh source=tests/vm/service
. /guest/service

# The emulated IOMMU does not remap interrupts.
echo 1 >/sys/module/vfio_iommu_type1/parameters/allow_unsafe_interrupts
echo 128 >/proc/sys/vm/nr_hugepages
for card in 0000:00:11.0 0000:00:12.0; do
    echo vfio-pci >"/sys/bus/pci/devices/$card/driver_override"
    echo "$card" >/sys/bus/pci/drivers_probe
done
# As the udev rules do.
chgrp plimsoll /dev/vfio/*
chmod 660 /dev/vfio/*

configure 2 'link = ["dpdk"]' 'log = { segment_mib = 8, capacity_mib = 16 }' \
    'raft = { election_timeout_ms = 2000, heartbeat_ms = 400 }' 'dpdk.eal = ["-a", "0000:00:11.0"]' \
    'dpdk.port = [{ name = "0000:00:11.0", address = "10.9.0.1/24" }]' 'dpdk.peer = [{ id = 2, address = "10.9.0.2" }]'
if start; then fail "the unit alone allows the card"; fi
use_drop_ins dpdk
start || fail "the service does not start"
start_peer 's/00:11/00:12/; s|10.9.0.1/|10.9.0.2/|; s/id = 2, address = "10.9.0.2"/id = 1, address = "10.9.0.1"/'
await "a commit" append
kill_nodes
