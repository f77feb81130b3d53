// Contexts, errors and concurrency. `run` starts the node, which has one unit of `cpa`.
package tests

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"runtime/pprof"
	"strings"
	"sync"
	"testing"
	"time"

	"leasehold"
)

const timeout = 30 * time.Second

var (
	background = context.Background()
	nodes      = []leasehold.Node{{Address: os.Getenv("LEASEHOLD_ENGINES")}}
	plenty     = leasehold.Units{"asr.tier1": 1}
	scarce     = leasehold.Units{"cpa": 1}
)

func TestWaitingCheckoutsNeedNoThreadsAndEndWithTheirContext(t *testing.T) {
	const callers = 200
	client := open(t, leasehold.Config{Nodes: nodes})
	held := checkout(t, client, scarce)
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	threads := pprof.Lookup("threadcreate")
	threadsBefore := threads.Count()
	results := make(chan error)
	for started := uint64(1); started <= callers; started++ {
		go func() { results <- queue(ctx, client) }()
		waitUntilAsking(t, client, started)
	}
	if added := threads.Count() - threadsBefore; added > callers/2 {
		t.Errorf("%d callers have started %d threads", callers, added)
	}
	cancel()
	for left := callers; left > 0; left-- {
		expect(t, <-results, context.Canceled)
	}
	waitUntilAsking(t, client, 0)
	expect(t, held.CheckinWait(background), nil)
	checkout(t, client, scarce)
}

func TestADeadlineEndsRequestsToASilentNode(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	expect(t, err, nil)
	defer silent.Close()
	client := open(t, leasehold.Config{Nodes: []leasehold.Node{{Address: silent.Addr().String()}}})
	soon := func() context.Context {
		ctx, cancel := context.WithTimeout(background, 20*time.Millisecond)
		t.Cleanup(cancel)
		return ctx
	}
	_, err = client.Check(soon())
	expect(t, err, context.DeadlineExceeded)
	expect(t, queue(soon(), client), context.DeadlineExceeded)
}

func TestALicenseOutlivesItsContextAndIsCheckedInDespiteIt(t *testing.T) {
	ctx, cancel := context.WithCancel(background)
	license, err := open(t, leasehold.Config{Nodes: nodes}).Checkout(ctx, plenty)
	cancel()
	expect(t, err, nil)
	expect(t, license.Report("asr.tier1", leasehold.Usage{Recognitions: 1}), nil)
	expect(t, license.CheckinWait(ctx), context.Canceled)
	if _, isOpen := <-license.Watch(); isOpen || license.IsValid() {
		t.Error("the license is not checked in")
	}
}

func TestABuildAfterTheEndOfMaintenanceIsDenied(t *testing.T) {
	client := open(t, leasehold.Config{Nodes: nodes, BuildDate: "2199-01-01"})
	_, err := client.Checkout(background, plenty)
	expect(t, err, leasehold.ErrDenied)
	expect(t, err, leasehold.ReasonMaintenanceEnded)
	if errors.Is(err, leasehold.ReasonExhausted) || errors.Is(err, leasehold.ErrUnavailable) {
		t.Errorf("%v matches other errors", err)
	}
}

func TestCloseIsSafeWhileOtherGoroutinesUseTheClient(t *testing.T) {
	client := open(t, leasehold.Config{Nodes: nodes})
	shared := checkout(t, client, plenty)
	var running, ended sync.WaitGroup
	for left := 20; left > 0; left-- {
		running.Add(1)
		ended.Add(1)
		go func() {
			defer ended.Done()
			changes := shared.Watch()
			err := call(client)
			running.Done()
			for err == nil {
				err = call(client)
			}
			expect(t, err, leasehold.ErrClosed)
			expect(t, client.Close(), nil)
			for range changes {
			}
			runtime.GC()
			shared.Checkin()
			expect(t, shared.Report("asr.tier1", leasehold.Usage{}), leasehold.ErrClosed)
		}()
	}
	running.Wait()
	expect(t, client.Shutdown(background), nil)
	ended.Wait()
}

func TestTheLogMayCloseTheClient(t *testing.T) {
	clients := make(chan *leasehold.Client, 1)
	results := make(chan error)
	client := open(t, leasehold.Config{Nodes: nodes, Log: func(level leasehold.Level, text string) {
		if level == leasehold.LevelWarning && strings.Contains(text, "tenant") {
			results <- (<-clients).Close()
		}
	}})
	_, err := client.Checkout(background, plenty, leasehold.WithTenant("Acme"))
	expect(t, err, nil)
	clients <- client
	expect(t, <-results, nil)
}

func TestEachMistakeIsNamed(t *testing.T) {
	expectInvalid := func(err error, text string) {
		if !errors.Is(err, leasehold.ErrInvalid) || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, expected ErrInvalid with %q", err, text)
		}
	}
	for text, config := range map[string]leasehold.Config{
		"1 to 16":    {VendorKeys: [][]byte{}},
		"key 1":      {VendorKeys: [][]byte{nil}},
		"no CA":      {TLS: &leasehold.TLS{}},
		"both":       {TLS: &leasehold.TLS{CAFile: "ca.pem", KeyPEM: []byte("key")}},
		"YYYY-MM-DD": {BuildDate: "today"},
		"negative":   {RequestTimeout: -1},
		"zero byte":  {Site: "east\x00"},
	} {
		config.Nodes = nodes
		_, err := leasehold.Open(config)
		expectInvalid(err, text)
	}
	client := open(t, leasehold.Config{Nodes: nodes})
	for text, option := range map[string]leasehold.CheckoutOption{
		"negative":  leasehold.WithWait(-1),
		"wait":      leasehold.WithWait(1 << 32 * time.Millisecond),
		"zero byte": leasehold.WithTenant("acme\x00"),
	} {
		_, err := client.Checkout(background, plenty, option)
		expectInvalid(err, text)
	}
	_, err := client.Checkout(background, nil)
	expectInvalid(err, "no feature")
}

func TestPrintedSettingsOmitTheKey(t *testing.T) {
	tls := leasehold.TLS{KeyPEM: []byte("secret")}
	if printed := fmt.Sprintf("%s", tls); strings.Contains(printed, "secret") {
		t.Error(printed)
	}
}

func open(t *testing.T, config leasehold.Config) *leasehold.Client {
	t.Helper()
	client, err := leasehold.Open(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func checkout(t *testing.T, client *leasehold.Client, units leasehold.Units) *leasehold.License {
	t.Helper()
	license, err := client.Checkout(background, units, leasehold.WithWait(time.Minute))
	if err != nil {
		t.Fatal(err)
	}
	return license
}

func queue(ctx context.Context, client *leasehold.Client) error {
	_, err := client.Checkout(ctx, scarce, leasehold.WithWait(time.Minute))
	return err
}

func call(client *leasehold.Client) error {
	license, err := client.Checkout(background, plenty, leasehold.WithWait(timeout))
	if err != nil {
		return err
	}
	license.Watch()
	return license.CheckinWait(background)
}

func waitUntilAsking(t *testing.T, client *leasehold.Client, expected uint64) {
	t.Helper()
	for deadline := time.Now().Add(timeout); ; runtime.Gosched() {
		counts, err := client.Counts()
		if err != nil || time.Now().After(deadline) {
			t.Fatalf("got %+v and %v, expected %d asking checkouts", counts, err, expected)
		}
		if counts.Asking == expected {
			return
		}
	}
}

func expect(t *testing.T, err, expected error) {
	t.Helper()
	if !errors.Is(err, expected) {
		t.Errorf("got %v, expected %v", err, expected)
	}
}
