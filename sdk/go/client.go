// Package leasehold gets licenses for speech engines from a Leasehold cluster.
//
// Open one [Client] for the process, and check a [License] out for each phone call. The client
// renews the license, moves it to another node if one fails, and reports the work that the vendor
// bills. Close the client before the process ends, or the bill lacks its last work.
//
// Any goroutine may call any method, even during or after Close and Checkin. A method that fails
// returns an [*Error], or the error of its context.
package leasehold

// #include <leasehold.h>
import "C"

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"time"
	"unsafe"
)

// Client is the connection to a cluster. Create it with [Open].
type Client struct {
	// Other goroutines may use the handle after Close, so a finalizer frees it.
	handle *C.lh_client
	logger *logger
	// A semaphore for the threads that block in the C library.
	blockedThreads chan struct{}

	mutex sync.Mutex
	// The licenses that are not checked in. It is nil once the client is closed.
	licenses map[*License]struct{}

	closing       sync.Once
	closed        chan struct{}
	closeDeadline time.Time
	closeError    error
}

// ClusterCheck is the result of [Client.Check].
type ClusterCheck struct {
	Address, ClusterID, Site string   // Those of the node that answered.
	Features                 []string // What this engine may use there. All units may be in use.
	IsVendorVerified         bool     // False only if the client has no vendor keys.
	// The node has no recent contact with a leader, so a later check may list other features.
	IsProvisional bool
}

// SiteCheck is what [Client.CheckSites] has found for one site.
type SiteCheck struct {
	Site string
	// ANSWERS, NO_ANSWER, or NOT_CHECKED if the site's address has led to another site.
	Reach string
	// For people: the address that has answered, or else what is wrong.
	Detail string
}

// State has the node in use, and totals since the client was opened.
type State struct {
	// Both are empty while no node that grants licenses answers.
	Node, Site string
	// Checkouts that have ended with and without a license, and lapses, including evictions.
	Grants, Denials, Lapses uint64
}

// Counts says how many checkouts a client has in each state.
type Counts struct {
	Asking, Valid, Lapsed, Ending uint64
}

// Version returns the version of the native library, such as "0.4.0".
func Version() string { return C.GoString(C.lh_version()) }

// OpenFolder is [Open] with the folder that the operators hand over, for an engine at this site.
func OpenFolder(folder, site string) (*Client, error) {
	return Open(Config{Folder: folder, Site: site})
}

// Open checks the settings. It does not wait: the client connects with its first request.
func Open(config Config) (*Client, error) {
	native := C.lh_config_new()
	defer C.lh_config_free(native)
	if err := config.copyTo(native); err != nil {
		return nil, err
	}
	logger := startLogger(native, config.Log)
	var handle *C.lh_client
	var failure C.lh_error
	if err := errorOf(C.lh_client_open(native, &handle, &failure), &failure); err != nil {
		logger.stop()
		return nil, err
	}
	return &Client{
		handle:         handle,
		logger:         logger,
		blockedThreads: make(chan struct{}, blockedThreadsMax),
		licenses:       map[*License]struct{}{},
		closed:         make(chan struct{}),
	}, nil
}

// Check asks whether the client reaches a cluster, and which features it may use. It takes no
// license. [ErrDenied] means that the cluster would deny every checkout.
func (c *Client) Check(ctx context.Context) (ClusterCheck, error) {
	var result ClusterCheck
	err := c.runBlocking(ctx, func() error {
		var check *C.lh_check
		var failure C.lh_error
		if err := errorOf(C.lh_client_check(c.handle, &check, &failure), &failure); err != nil {
			return err
		}
		defer C.lh_check_free(check)
		result = ClusterCheck{
			Address:          C.GoString(check.address),
			ClusterID:        C.GoString(check.cluster_id),
			Site:             C.GoString(check.site),
			IsVendorVerified: bool(check.is_vendor_verified),
			IsProvisional:    bool(check.is_provisional),
		}
		for _, feature := range unsafe.Slice(check.features, check.feature_count) {
			result.Features = append(result.Features, C.GoString(feature))
		}
		return nil
	})
	if err != nil {
		return ClusterCheck{}, err
	}
	return result, nil
}

// CheckSites asks whether the client reaches each site, as it must when its own site fails. It
// fails only if no node answers.
func (c *Client) CheckSites(ctx context.Context) ([]SiteCheck, error) {
	var result []SiteCheck
	err := c.runBlocking(ctx, func() error {
		var found *C.lh_sites
		var failure C.lh_error
		if err := errorOf(C.lh_client_check_sites(c.handle, &found, &failure), &failure); err != nil {
			return err
		}
		defer C.lh_sites_free(found)
		for _, site := range unsafe.Slice(found.sites, found.count) {
			result = append(result, SiteCheck{
				Site:   C.GoString(site.name),
				Reach:  C.GoString(site.reach),
				Detail: C.GoString(site.detail),
			})
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return result, nil
}

// State returns the node in use, and the totals of grants, denials and lapses. It asks no node.
func (c *Client) State() (State, error) {
	defer runtime.KeepAlive(c)
	var state C.lh_state
	var failure C.lh_error
	err := errorOf(C.lh_client_state(c.handle, &state, &failure), &failure)
	return State{
		Node:    C.GoString(&state.node[0]),
		Site:    C.GoString(&state.site[0]),
		Grants:  uint64(state.grants),
		Denials: uint64(state.denials),
		Lapses:  uint64(state.lapses),
	}, err
}

// Counts counts the client's checkouts. It asks no node.
func (c *Client) Counts() (Counts, error) {
	defer runtime.KeepAlive(c)
	var counts C.lh_counts
	var failure C.lh_error
	err := errorOf(C.lh_client_counts(c.handle, &counts, &failure), &failure)
	return Counts{
		Asking: uint64(counts.asking),
		Valid:  uint64(counts.valid),
		Lapsed: uint64(counts.lapsed),
		Ending: uint64(counts.ending),
	}, err
}

// Flush reports all work now, and waits until nodes have confirmed that and all check-ins. If ctx
// has no deadline, it waits up to 5 s. Then it saves the work in [Config.StateDir].
func (c *Client) Flush(ctx context.Context) error {
	deadline := deadlineOf(ctx)
	return c.runBlocking(ctx, func() error {
		var failure C.lh_error
		status := C.lh_client_flush(c.handle, milliseconds(time.Until(deadline)), &failure)
		return errorOf(status, &failure)
	})
}

// Close checks all licenses in, and waits up to 5 s until nodes have confirmed that and all work.
// Waiting checkouts get [ErrClosed]. The client is closed even if this fails. Further calls wait
// for the first one, and return its result.
func (c *Client) Close() error { return c.Shutdown(context.Background()) }

// Shutdown is [Client.Close] with the deadline of ctx, if it has one. After that deadline, it still
// saves the unconfirmed work. If ctx is canceled, Shutdown returns, and the client finishes closing
// in the background.
func (c *Client) Shutdown(ctx context.Context) error {
	c.closing.Do(func() {
		c.closeDeadline = deadlineOf(ctx)
		go c.close()
	})
	select {
	case <-c.closed:
	case <-ctx.Done():
		if ctx.Err() == context.Canceled || time.Until(c.closeDeadline) > 0 {
			return ctx.Err()
		}
		<-c.closed
	}
	if err := preferDeadlineError(ctx, c.closeError); err != c.closeError {
		// The text says whether the work is saved.
		return fmt.Errorf("%w: %v", err, c.closeError)
	}
	return c.closeError
}

func (c *Client) close() {
	var failure C.lh_error
	status := C.lh_client_close(c.handle, milliseconds(time.Until(c.closeDeadline)), &failure)
	c.closeError = errorOf(status, &failure)

	c.mutex.Lock()
	licenses := c.licenses
	c.licenses = nil
	c.mutex.Unlock()
	for license := range licenses {
		license.Checkin()
	}
	c.logger.stop()
	runtime.SetFinalizer(c, func(c *Client) { C.lh_client_free(c.handle) })
	close(c.closed)
}

// Go ends a process that has 10,000 threads. Without a limit, callers of CheckinWait could start
// that many during an outage.
const blockedThreadsMax = 256

// runBlocking runs a function of the C library that blocks and can't be canceled. If ctx ends
// first, the function continues until its own timeout.
func (c *Client) runBlocking(ctx context.Context, function func() error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	select {
	case c.blockedThreads <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	result := make(chan error, 1)
	go func() {
		result <- function()
		<-c.blockedThreads
		runtime.KeepAlive(c)
	}()
	select {
	case err := <-result:
		return preferDeadlineError(ctx, err)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// As long as lh_client_free waits.
const defaultTimeout = 5 * time.Second

func deadlineOf(ctx context.Context) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return deadline
	}
	return time.Now().Add(defaultTimeout)
}

// preferDeadlineError gives a timeout one error, whether the timer of ctx or that of the C library
// fires first.
func preferDeadlineError(ctx context.Context, err error) error {
	if err != nil && time.Until(deadlineOf(ctx)) <= 0 {
		return context.DeadlineExceeded
	}
	return err
}
