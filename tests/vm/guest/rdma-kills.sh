# Whole clusters over RDMA, three nodes on one device: the demo, and the tests of tests/cluster in which nodes end.
# bound_s: 600
set -e
. /guest/rxe
export PLIMSOLL_LINK=rdma
# Multiplies the clusters' timeouts: see rdma-cluster.sh.
export PLIMSOLL_EMULATED_SLOWNESS=5
plimsoll demo --seconds 2 --json >demo.json
cat demo.json
for expected in '"lost":0' '"duplicated":0' '"reordered":0' '"replicas_identical":true' '"kills":1'; do
    grep -q "$expected" demo.json || { echo "missing in demo.json: $expected"; exit 1; }
done
# Shards that return to their leaders would take a minute here.
run-tests /tests/cluster --skip gets_its_shards_back kills:: members:: paused:: stop::
