package leasehold

// #include "callbacks.h"
import "C"

import (
	"context"
	"runtime"
	"runtime/cgo"
	"sort"
	"time"
)

// Units has the number of units for each of 1 to 6 features, such as {"asr.tier1": 1}.
type Units map[string]uint64

// CheckoutOption is an optional argument of [Client.Checkout].
type CheckoutOption func(*checkoutOptions)

type checkoutOptions struct {
	tenant     string
	wait       time.Duration
	isOptional bool
}

// WithTenant names the tenant of the call. A name that the operator's policy does not declare
// stands for the client's default tenant.
func WithTenant(tenant string) CheckoutOption {
	return func(options *checkoutOptions) { options.tenant = tenant }
}

// WithWait lets the checkout queue for up to this time, at most a minute, if the units are in use.
func WithWait(wait time.Duration) CheckoutOption {
	return func(options *checkoutOptions) { options.wait = wait }
}

// Optional says that the engine has a fallback, such as the next tier. Operators then see a denial
// as a lack of units, and not as a caller who went without.
func Optional() CheckoutOption {
	return func(options *checkoutOptions) { options.isOptional = true }
}

// Checkout gets all of the units, or none. It occupies no thread while it waits.
//
// If ctx ends first, the checkout leaves the node's queue, and returns ctx.Err(). After Checkout
// has returned, ctx has no effect on the license.
func (c *Client) Checkout(
	ctx context.Context, units Units, options ...CheckoutOption,
) (*License, error) {
	defer runtime.KeepAlive(c)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	var chosen checkoutOptions
	for _, option := range options {
		option(&chosen)
	}
	answers := make(chan answer, 1)
	recipient := cgo.NewHandle(answers)
	defer recipient.Delete()
	ticket, err := c.startCheckout(units, chosen, recipient)
	if err != nil {
		return nil, err
	}
	select {
	case answer := <-answers:
		if answer.err != nil {
			return nil, answer.err
		}
		return c.addLicense(answer.license)
	case <-ctx.Done():
		// The answer follows at once. It has a license if the grant has crossed the cancellation.
		C.lh_checkout_cancel(c.handle, ticket)
		C.lh_license_free((<-answers).license)
		return nil, ctx.Err()
	}
}

func (c *Client) startCheckout(
	units Units, options checkoutOptions, recipient cgo.Handle,
) (ticket C.uint64_t, err error) {
	if len(units) == 0 {
		return 0, invalid("the checkout has no feature: expected at least one")
	}
	if options.wait < 0 {
		return 0, invalid("the wait %v is negative: expected 0 or more", options.wait)
	}
	// Maps have a random order, but only equal checkouts can share a request.
	features := make([]string, 0, len(units))
	for feature := range units {
		features = append(features, feature)
	}
	sort.Strings(features)

	var texts cStrings
	defer texts.free()
	lines := make([]C.lh_line, len(features))
	for index, feature := range features {
		lines[index].feature = texts.required("a feature", feature)
		lines[index].units = C.uint64_t(units[feature])
	}
	tenant := texts.optional("the tenant", options.tenant)
	if texts.err != nil {
		return 0, texts.err
	}
	var failure C.lh_error
	status := C.start_checkout(c.handle, tenant, &lines[0], C.size_t(len(lines)),
		milliseconds(options.wait), C.bool(options.isOptional), C.uintptr_t(recipient),
		&ticket, &failure)
	return ticket, errorOf(status, &failure)
}

type answer struct {
	license *C.lh_license
	err     error
}

//export leaseholdOnAnswer
func leaseholdOnAnswer(recipient C.uintptr_t, license *C.lh_license, failure *C.lh_error) {
	result := answer{license: license}
	if failure != nil {
		result.err = errorOf(failure.status, failure)
	}
	cgo.Handle(recipient).Value().(chan answer) <- result
}

func (c *Client) addLicense(handle *C.lh_license) (*License, error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.licenses == nil {
		C.lh_license_free(handle)
		return nil, &Error{Kind: ErrClosed, Text: ErrClosed.Error()}
	}
	license := &License{handle: handle, client: c}
	c.licenses[license] = struct{}{}
	return license, nil
}

func (c *Client) removeLicense(license *License) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	delete(c.licenses, license)
}
