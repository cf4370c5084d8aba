# RDMA between two devices on a network with loss, delay and a changing MTU: reliable connections hide these, or break
# and are made again.
# bound_s: 180
set -e
. /guest/rxe-pair
export PLIMSOLL_RDMA=required PLIMSOLL_RDMA_DEVICES=rxe1,rxe2
flow=link::rdma::tests::flow

run() {
    echo "$*"
    for n in 1 2; do tc qdisc replace dev "veth$n" root netem "$@"; done
    run-tests /tests/lib $flow >output 2>&1 || { cat output; exit 1; }
    grep '^test result' output
}
faults=link::rdma::tests::faults
run-tests /tests/lib --ignored --exact $faults::after_another_mtu_below_a_path_comes_back
run delay 2ms
run delay 1ms loss 1%
sent=$(tc -s qdisc show dev veth1 | sed -n 's/.*Sent [0-9]* bytes \([0-9]*\) pkt.*/\1/p')
echo "$sent packets in the last run"
[ "$sent" -ge 1000 ]
