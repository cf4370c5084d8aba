// A replica of Dragonboat for `plimsoll-bench peers`. Replica 1 leads, loads the cluster, and prints the result as JSON.
// With -failover, each replica proposes while it leads, and prints the time of its first commit as a leader.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	"github.com/lni/dragonboat/v4/plugin/tan"
	"github.com/lni/dragonboat/v4/statemachine"
)

const (
	shard           = 1
	electionTimeout = 20 * time.Second
	proposalTimeout = 10 * time.Second
	// Time before the measurement, for caches and the first growth of files.
	warmUp = time.Second
	// Unit of the timeouts.
	tickMs = 10
)

var (
	replica     = flag.Uint64("replica", 1, "number of this replica, from 1 on")
	addresses   = flag.String("addresses", "", "addresses of all replicas, separated by commas")
	directory   = flag.String("dir", "", "directory for the data")
	bytes       = flag.Int("bytes", 64, "length of a record")
	clients     = flag.Int("clients", 1, "proposals in flight")
	rate        = flag.Int64("rate", 0, "proposals per second of an open loop, instead of -clients")
	measureTime = flag.Duration("time", 5*time.Second, "duration of the measurement")
	failover    = flag.Bool("failover", false, "propose while leading, until killed")
	heartbeatMs = flag.Uint64("heartbeat-ms", 100, "interval of heartbeats")
	electionMs  = flag.Uint64("election-ms", 1000, "election timeout")
)

// Counts the records and keeps none, so that the log alone is measured.
type counter struct{ count uint64 }

func (c *counter) Update(statemachine.Entry) (statemachine.Result, error) {
	c.count++
	return statemachine.Result{Value: c.count}, nil
}
func (c *counter) Lookup(any) (any, error) { return c.count, nil }
func (c *counter) SaveSnapshot(io.Writer, statemachine.ISnapshotFileCollection, <-chan struct{}) error {
	return nil
}
func (c *counter) RecoverFromSnapshot(io.Reader, []statemachine.SnapshotFile, <-chan struct{}) error {
	return nil
}
func (c *counter) Close() error { return nil }

func main() {
	flag.Parse()
	for _, name := range []string{"raft", "rsm", "transport", "grpc", "dragonboat", "logdb", "raftpb", "config", "tan"} {
		logger.GetLogger(name).SetLevel(logger.ERROR)
	}
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run() error {
	host, err := start()
	if err != nil {
		return err
	}
	if *failover {
		proposeWhileLeading(host)
	}
	if *replica != 1 {
		select {}
	}
	if err := lead(host); err != nil {
		return err
	}
	if *rate > 0 {
		latencies, measured, err := loadAtRate(host)
		if err != nil {
			return err
		}
		return report(latencies, measured)
	}
	latencies, err := load(host)
	if err != nil {
		return err
	}
	return report(latencies, *measureTime)
}

// Starts the replica with tan, the faster of Dragonboat's two log stores. Both flush every commit.
func start() (*dragonboat.NodeHost, error) {
	members := map[uint64]dragonboat.Target{}
	for at, address := range strings.Split(*addresses, ",") {
		members[uint64(at)+1] = address
	}
	host, err := dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir:    *directory,
		RTTMillisecond: tickMs,
		RaftAddress:    members[*replica],
		Expert:         config.ExpertConfig{LogDBFactory: tan.Factory},
	})
	if err != nil {
		return nil, err
	}
	create := func(uint64, uint64) statemachine.IStateMachine { return &counter{} }
	return host, host.StartReplica(members, false, create, config.Config{
		ReplicaID: *replica, ShardID: shard, CheckQuorum: true,
		ElectionRTT: *electionMs / tickMs, HeartbeatRTT: *heartbeatMs / tickMs,
	})
}

// Waits until this replica leads.
func lead(host *dragonboat.NodeHost) error {
	for begun := time.Now(); time.Since(begun) < electionTimeout; time.Sleep(100 * time.Millisecond) {
		leader, _, valid, err := host.GetLeaderID(shard)
		if err != nil || !valid {
			continue
		}
		if leader == *replica {
			return nil
		}
		// An error shows as a timeout.
		_ = host.RequestLeaderTransfer(shard, *replica)
	}
	return fmt.Errorf("replica %d does not lead after %v", *replica, electionTimeout)
}

// Keeps one proposal in flight while this replica leads. Prints the time of the first commit of each term, in
// nanoseconds since 1970.
func proposeWhileLeading(host *dragonboat.NodeHost) {
	session, record := host.GetNoOPSession(shard), make([]byte, *bytes)
	var reported uint64
	for {
		leader, term, valid, err := host.GetLeaderID(shard)
		if err != nil || !valid || leader != *replica {
			time.Sleep(time.Millisecond)
			continue
		}
		limit, cancel := context.WithTimeout(context.Background(), proposalTimeout)
		_, err = host.SyncPropose(limit, session, record)
		cancel()
		if err == nil && term != reported {
			reported = term
			fmt.Println(time.Now().UnixNano())
		}
	}
}

// Keeps proposals in flight from inside the leader's process. Returns the sorted latencies.
func load(host *dragonboat.NodeHost) ([]time.Duration, error) {
	var (
		all    []time.Duration
		failed error
		lock   sync.Mutex
		group  sync.WaitGroup
	)
	begin := time.Now().Add(warmUp)
	for range *clients {
		group.Add(1)
		go func() {
			defer group.Done()
			own, err := propose(host, begin, begin.Add(*measureTime))
			lock.Lock()
			defer lock.Unlock()
			all = append(all, own...)
			if err != nil {
				failed = err
			}
		}()
	}
	group.Wait()
	slices.Sort(all)
	return all, failed
}

// Runs one closed loop. Returns the latencies of the proposals that complete between begin and end.
func propose(host *dragonboat.NodeHost, begin, end time.Time) ([]time.Duration, error) {
	session, record := host.GetNoOPSession(shard), make([]byte, *bytes)
	var latencies []time.Duration
	for {
		started := time.Now()
		request, err := host.Propose(session, record, proposalTimeout)
		if err != nil {
			return nil, err
		}
		result := <-request.ResultC()
		completed := result.Completed()
		request.Release()
		now := time.Now()
		switch {
		case !completed:
			return nil, fmt.Errorf("a proposal failed after %v", now.Sub(started))
		case now.After(end):
			return latencies, nil
		case now.After(begin):
			latencies = append(latencies, now.Sub(started))
		}
	}
}

func report(latencies []time.Duration, measured time.Duration) error {
	if len(latencies) == 0 {
		return fmt.Errorf("nothing was committed in %v", measured)
	}
	us := func(part float64) float64 {
		return float64(latencies[int(part*float64(len(latencies)-1))]) / 1000
	}
	// The shortest latency, then latencies that fewer and fewer commits exceed: see `exceeded_us` in plot.rs.
	var curve []float64
	for part := 1.0; part*float64(len(latencies)) >= 1 && len(curve) < 40; part *= math.Sqrt(0.5) {
		curve = append(curve, us(1-part))
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]any{
		"ops_per_s": float64(len(latencies)) / measured.Seconds(),
		"commit_us": map[string]float64{"p50": us(0.5), "p99": us(0.99), "p999": us(0.999), "max": us(1)},
		"curve_us":  curve,
	})
}
