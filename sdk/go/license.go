package leasehold

// #include "callbacks.h"
import "C"

import (
	"context"
	"runtime"
	"runtime/cgo"
	"sync"
	"time"
)

// License has the units of a checkout. The client renews it until you check it in or close the
// client. The garbage collector never checks it in, because the call may still run.
type License struct {
	// Other goroutines may use the handle after Checkin, so a finalizer frees it.
	handle *C.lh_license
	client *Client

	mutex       sync.Mutex
	isCheckedIn bool
	changes     chan bool  // It is nil until Watch is called.
	recipient   cgo.Handle // That of changes.
}

// Usage is work for the vendor's bill. Each count is at most 1,000,000.
type Usage struct {
	Recognitions, Syntheses uint64
	CPAResults              uint64 // Results of call progress analysis.
}

// IsValid reports whether the engine may start work with the license. If it has lapsed, the engine
// may finish the running call, and the client tries to get a new one. IsValid does not allocate.
func (l *License) IsValid() bool {
	defer runtime.KeepAlive(l)
	return bool(C.lh_license_is_valid(l.handle))
}

// Left returns for how long the license stays valid without a renewal, or 0 if it is not valid.
func (l *License) Left() time.Duration {
	defer runtime.KeepAlive(l)
	return time.Duration(C.lh_license_left_ms(l.handle)) * time.Millisecond
}

// Eviction returns [RuleEvicted] or [RuleTooOld] if the license was taken back, and otherwise "".
// An evicted license stays lapsed: end the call, report its work, and check it in.
func (l *License) Eviction() Rule {
	defer runtime.KeepAlive(l)
	return ruleOf(C.lh_license_eviction(l.handle))
}

// A license lapses at most once in each lifetime, so this covers minutes.
const unreadChangesMax = 16

// Watch returns a channel that receives false when the license lapses or has lapsed already, and
// true when it is valid again. The check-in closes the channel. All calls return the same channel.
// A reader that falls far behind misses the oldest changes, but never the latest.
func (l *License) Watch() <-chan bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.changes != nil {
		return l.changes
	}
	l.changes = make(chan bool, unreadChangesMax)
	if l.isCheckedIn {
		close(l.changes)
	} else {
		l.recipient = cgo.NewHandle(l.changes)
		// This fails only during Close or CheckinWait, which then close the channel.
		C.watch_license(l.handle, C.uintptr_t(l.recipient))
	}
	return l.changes
}

//export leaseholdOnChange
func leaseholdOnChange(recipient C.uintptr_t, isValid C.bool) {
	changes := cgo.Handle(recipient).Value().(chan bool)
	// There is no other sender, so dropping one change makes room.
	if len(changes) == cap(changes) {
		select {
		case <-changes:
		default:
		}
	}
	changes <- bool(isValid)
}

// Report counts work for the vendor's bill. It does not wait for a node.
func (l *License) Report(feature string, usage Usage) error {
	defer runtime.KeepAlive(l)
	var texts cStrings
	defer texts.free()
	name := texts.required("the feature", feature)
	if texts.err != nil {
		return texts.err
	}
	var failure C.lh_error
	status := C.lh_license_report(l.handle, name, C.uint64_t(usage.Recognitions),
		C.uint64_t(usage.Syntheses), C.uint64_t(usage.CPAResults), &failure)
	return errorOf(status, &failure)
}

// Checkin returns the units in the background. A second call does nothing.
func (l *License) Checkin() {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.isCheckedIn {
		return
	}
	l.isCheckedIn = true
	// This waits for a running leaseholdOnChange, so nothing sends to the channel afterwards.
	C.lh_license_checkin(l.handle)
	if l.changes != nil {
		l.recipient.Delete()
		close(l.changes)
	}
	l.client.removeLicense(l)
	runtime.SetFinalizer(l, func(l *License) { C.lh_license_free(l.handle) })
}

// CheckinWait returns the units, and waits until a node has confirmed that. If ctx has no deadline,
// it waits up to 5 s. After a timeout or cancellation, the client keeps trying in the background.
func (l *License) CheckinWait(ctx context.Context) error {
	defer l.Checkin()
	deadline := deadlineOf(ctx)
	return l.client.runBlocking(ctx, func() error {
		defer runtime.KeepAlive(l)
		var failure C.lh_error
		status := C.lh_license_checkin_wait(l.handle, milliseconds(time.Until(deadline)), &failure)
		return errorOf(status, &failure)
	})
}
