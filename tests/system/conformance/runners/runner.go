// The runner of the SDK for Go. ../README.md lists the commands.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"leasehold"
)

// call is a named checkout. Its license and err are set when answered is closed.
type call struct {
	cancel   context.CancelFunc
	answered chan struct{}
	license  *leasehold.License
	err      error
	changes  string
}

var (
	client     *leasehold.Client
	vendorKeys [][]byte
	calls      = map[string]*call{}
)

func main() {
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		words := strings.Split(input.Text(), " ")
		result, err := execute(words[0], words[1:])
		if err != nil {
			result = describe(err)
		}
		fmt.Println(result)
	}
	if client != nil {
		client.Close()
	}
}

func execute(command string, words []string) (any, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	switch command {
	case "trust":
		vendorKeys = nil
		for _, file := range words {
			vendorKeys = append(vendorKeys, must(os.ReadFile(file)))
		}
		return "ok", nil
	case "open":
		return "ok", open(words)
	case "open-folder":
		return "ok", openFolder(words)
	case "sites":
		sites, err := client.CheckSites(ctx)
		var fields []string
		for _, site := range sites {
			fields = append(fields, site.Site, site.Reach)
		}
		return strings.Join(fields, " "), err
	case "state":
		it, err := client.State()
		return fmt.Sprintf("%s %s %d %d %d", it.Node, it.Site, it.Grants, it.Denials, it.Lapses), err
	case "optional":
		start(words, leasehold.Optional())
		return execute("answer", words)
	case "check":
		check, err := client.Check(ctx)
		vendor := choose(check.IsVendorVerified, "verified", "unverified")
		state := choose(check.IsProvisional, "provisional", "current")
		fields := []string{check.Address, check.ClusterID, check.Site, vendor, state}
		return strings.Join(append(fields, check.Features...), " "), err
	case "start":
		start(words)
		return "ok", nil
	case "checkout":
		start(words)
		return execute("answer", words)
	case "counts":
		counts, err := client.Counts()
		return fmt.Sprint(counts.Asking, counts.Valid, counts.Lapsed, counts.Ending), err
	case "flush":
		return "ok", client.Flush(ctx)
	case "close":
		if len(words) > 0 {
			ctx, cancel = context.WithTimeout(ctx, time.Duration(number(words[0]))*time.Millisecond)
			defer cancel()
		}
		return "ok", client.Shutdown(ctx)
	case "crowd":
		return "ok", crowd(ctx, number(words[0]), 1)
	case "fork":
		return "ok", exec.Command("true").Run()
	case "time-calls":
		return timed(1, func() error { return crowd(ctx, number(words[1]), number(words[0])) })
	}
	return calls[words[0]].execute(ctx, command, words[1:])
}

func (c *call) execute(ctx context.Context, command string, words []string) (any, error) {
	switch command {
	case "cancel":
		c.cancel()
		return "ok", nil
	case "answer":
		<-c.answered
		if c.err == nil {
			c.license.Watch()
		}
		return "granted", c.err
	case "valid":
		return choose(c.license.IsValid(), "yes", "no"), nil
	case "left":
		return c.license.Left().Milliseconds(), nil
	case "eviction":
		rule := c.license.Eviction()
		return choose(rule == "", "NONE", string(rule)), nil
	case "changes":
		for changes := c.license.Watch(); len(changes) > 0; {
			c.changes += choose(<-changes, " valid", " lapsed")
		}
		return c.changes, nil
	case "report":
		return "ok", c.license.Report(words[0], leasehold.Usage{
			Recognitions: number(words[1]),
			Syntheses:    number(words[2]),
			CPAResults:   number(words[3]),
		})
	case "checkin":
		c.license.Checkin()
		return "ok", nil
	case "checkin-wait":
		return "ok", c.license.CheckinWait(ctx)
	case "time-valid":
		return timed(number(words[0]), func() error { c.license.IsValid(); return nil })
	}
	panic("unknown command " + command)
}

func open(words []string) (err error) {
	config := leasehold.Config{
		Site:            words[1],
		RequestTimeout:  time.Duration(number(words[2])) * time.Millisecond,
		CheckoutTimeout: time.Duration(number(words[3])) * time.Millisecond,
		VendorKeys:      vendorKeys,
	}
	for _, node := range strings.Split(words[0], ",") {
		address, site, _ := strings.Cut(node, "@")
		config.Nodes = append(config.Nodes, leasehold.Node{Address: address, Site: site})
	}
	if len(words) > 4 {
		config.TLS = &leasehold.TLS{CAFile: words[4], CertificateFile: words[5], KeyFile: words[6]}
	}
	client, err = leasehold.Open(config)
	return err
}

func openFolder(words []string) (err error) {
	if len(words) > 2 {
		client, err = leasehold.Open(leasehold.Config{Folder: words[0], Site: words[1], StateDir: words[2]})
	} else {
		client, err = leasehold.OpenFolder(words[0], words[1])
	}
	return err
}

func start(words []string, options ...leasehold.CheckoutOption) {
	units := leasehold.Units{}
	for _, line := range strings.Split(words[1], ",") {
		feature, count, _ := strings.Cut(line, "=")
		units[feature] = number(count)
	}
	if len(words) > 2 {
		options = append(options, leasehold.WithTenant(words[2]))
	}
	ctx, cancel := context.WithCancel(context.Background())
	started := &call{cancel: cancel, answered: make(chan struct{}), changes: "valid"}
	calls[words[0]] = started
	go func(client *leasehold.Client) {
		started.license, started.err = client.Checkout(ctx, units, options...)
		close(started.answered)
	}(client)
}

func crowd(ctx context.Context, size, times uint64) error {
	results := make(chan error, size)
	for left := size; left > 0; left-- {
		go func() {
			_, err := timed(times, func() error { return makeCall(ctx) })
			results <- err
		}()
	}
	for left := size; left > 0; left-- {
		if err := <-results; err != nil {
			return err
		}
	}
	return nil
}

func makeCall(ctx context.Context) error {
	license, err := client.Checkout(ctx, leasehold.Units{"asr.tier1": 1})
	if err != nil {
		return err
	}
	if err := license.Report("asr.tier1", leasehold.Usage{Recognitions: 1}); err != nil {
		return err
	}
	return license.CheckinWait(ctx)
}

func timed(times uint64, work func() error) (nanoseconds int64, err error) {
	began := time.Now()
	for ; times > 0 && err == nil; times-- {
		err = work()
	}
	return time.Since(began).Nanoseconds(), err
}

func describe(err error) string {
	var denial *leasehold.Error
	switch {
	case errors.Is(err, context.Canceled):
		return "canceled"
	case errors.Is(err, leasehold.ErrClosed):
		return "closed"
	case errors.Is(err, leasehold.ErrInvalid):
		return "invalid " + err.Error()
	case errors.Is(err, leasehold.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
		return "unavailable " + err.Error()
	case errors.Is(err, leasehold.ErrDenied) && errors.As(err, &denial):
		return strings.TrimSpace(fmt.Sprintln("denied", denial.Reason,
			denial.RetryAfter.Milliseconds(), denial.Feature,
			denial.UnitsInUse, denial.UnitsFrozen, denial.UnitsEntitled, denial.Rule))
	}
	return "unexpected " + err.Error()
}

func choose(condition bool, ifTrue, ifFalse string) string {
	if condition {
		return ifTrue
	}
	return ifFalse
}

func number(text string) uint64 { return must(strconv.ParseUint(text, 10, 64)) }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
