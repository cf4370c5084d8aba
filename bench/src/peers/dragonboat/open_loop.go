package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/lni/dragonboat/v4"
	"golang.org/x/sys/unix"
)

const (
	// Proposals in flight. Further ones wait, and their latencies count.
	inFlightMax = 8192
	// Pause before a proposal is repeated that found Dragonboat's queue full.
	busyPause = 50 * time.Microsecond
)

type proposal struct {
	request *dragonboat.RequestState
	due     time.Time
}

// Sleeps on a timerfd, because an idle Go runtime rounds time.Sleep up to a millisecond.
type timer struct {
	descriptor int
	file       *os.File
}

func (t timer) sleep(lasting time.Duration) error {
	if lasting <= 0 {
		return nil
	}
	setting := unix.ItimerSpec{Value: unix.NsecToTimespec(lasting.Nanoseconds())}
	if err := unix.TimerfdSettime(t.descriptor, 0, &setting, nil); err != nil {
		return err
	}
	var expirations [8]byte
	_, err := t.file.Read(expirations[:])
	return err
}

// Proposes at a fixed rate. Returns the sorted latencies, each from when its proposal was due, and the time until the
// last proposal was complete.
func loadAtRate(host *dragonboat.NodeHost) ([]time.Duration, time.Duration, error) {
	start := time.Now()
	begin := start.Add(warmUp)
	proposals := make(chan proposal, inFlightMax)
	var failed error
	go func() {
		failed = proposeWhenDue(host, start, begin.Add(*measureTime), proposals)
		close(proposals)
	}()
	var latencies []time.Duration
	for next := range proposals {
		result := <-next.request.ResultC()
		if !result.Completed() {
			return nil, 0, fmt.Errorf("a proposal failed after %v", time.Since(next.due))
		}
		next.request.Release()
		if !next.due.Before(begin) {
			latencies = append(latencies, time.Since(next.due))
		}
	}
	measured := time.Since(begin)
	slices.Sort(latencies)
	return latencies, measured, failed
}

func proposeWhenDue(host *dragonboat.NodeHost, start, end time.Time, proposals chan<- proposal) error {
	descriptor, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return err
	}
	clock := timer{descriptor, os.NewFile(uintptr(descriptor), "timer")}
	session, record := host.GetNoOPSession(shard), make([]byte, *bytes)
	for sent := int64(0); ; {
		due := start.Add(time.Duration(sent * int64(time.Second) / *rate))
		if !due.Before(end) {
			return nil
		}
		if err := clock.sleep(time.Until(due)); err != nil {
			return err
		}
		request, err := host.Propose(session, record, proposalTimeout)
		if errors.Is(err, dragonboat.ErrSystemBusy) {
			err = clock.sleep(busyPause)
		} else if err == nil {
			proposals <- proposal{request, due}
			sent++
		}
		if err != nil {
			return err
		}
	}
}
