package leasehold

// #include <leasehold.h>
import "C"

import (
	"errors"
	"fmt"
	"time"
)

// The kinds of failures, for [errors.Is].
var (
	ErrDenied      = errors.New("a node denied the request")
	ErrUnavailable = errors.New("no node answered in time")
	ErrOverloaded  = errors.New("too many checkouts of this client wait for an answer")
	ErrInvalid     = errors.New("an argument or a setting is not valid")
	ErrClosed      = errors.New("the client is closed")
	ErrInternal    = errors.New("no thread or file descriptor is left, or the library has a bug")
)

// Error has the details of a failure. [errors.Is] matches its Kind, its Reason and its Rule:
//
//	errors.Is(err, leasehold.ErrDenied)
//	errors.Is(err, leasehold.ReasonQuota)
//	errors.Is(err, leasehold.RuleCapReached)
type Error struct {
	Kind error  // Such as ErrDenied.
	Text string // All details in a sentence.

	// The other fields are set only with ErrDenied.
	Reason     Reason
	Rule       Rule          // Empty unless the policy for tenants is the cause.
	Feature    string        // Empty if the denial concerns no single feature.
	RetryAfter time.Duration // Zero if a retry does not help.
	// Those of the whole cluster. With RuleCapReached, those of the tenant and its cap.
	UnitsInUse, UnitsFrozen, UnitsEntitled uint64
}

func (e *Error) Error() string { return e.Text }

// Unwrap returns the error's Kind.
func (e *Error) Unwrap() error { return e.Kind }

// Is reports whether target is the error's Reason or Rule.
func (e *Error) Is(target error) bool {
	return e.Reason != "" && target == e.Reason || e.Rule != "" && target == e.Rule
}

// Reason says why a node denied a request. The manual says what to do for each reason.
type Reason string

// The reasons of denials. ReasonUnspecified stands for one that only newer nodes know.
const (
	ReasonUnspecified      Reason = "UNSPECIFIED"
	ReasonExhausted        Reason = "EXHAUSTED"
	ReasonNoEntitlement    Reason = "NO_ENTITLEMENT"
	ReasonNotEntitled      Reason = "NOT_ENTITLED"
	ReasonQuota            Reason = "QUOTA"
	ReasonContractEnded    Reason = "CONTRACT_ENDED"
	ReasonMaintenanceEnded Reason = "MAINTENANCE_ENDED"
	ReasonContactLapsed    Reason = "CONTACT_LAPSED"
	ReasonCutOff           Reason = "CUT_OFF"
	ReasonDraining         Reason = "DRAINING"
	ReasonQuarantined      Reason = "QUARANTINED"
	ReasonNotReady         Reason = "NOT_READY"
	ReasonReceiptInvalid   Reason = "RECEIPT_INVALID"
	ReasonReceiptExpired   Reason = "RECEIPT_EXPIRED"
	ReasonRequestReused    Reason = "REQUEST_REUSED"
	ReasonBadRequest       Reason = "BAD_REQUEST"
)

func (r Reason) Error() string { return string(r) }

// Rule is the rule of the operator's policy for tenants that has caused a denial or an eviction.
type Rule string

// The rules of a policy.
const (
	RuleCapReached        Rule = "CAP_REACHED"
	RuleTenantNotAllowed  Rule = "TENANT_NOT_ALLOWED"
	RuleFeatureNotAllowed Rule = "FEATURE_NOT_ALLOWED"
	RuleReservedForOthers Rule = "RESERVED_FOR_OTHERS"
	RuleEvicted           Rule = "EVICTED"
	RuleTooOld            Rule = "TOO_OLD"
)

func (r Rule) Error() string { return string(r) }

// errorOf returns nil for LH_OK.
func errorOf(status C.lh_status, failure *C.lh_error) error {
	if status == C.LH_OK {
		return nil
	}
	err := &Error{Kind: ErrInternal, Text: C.GoString(&failure.text[0])}
	switch status {
	case C.LH_DENIED:
		err.Kind = ErrDenied
		err.Reason = Reason(C.GoString(C.lh_reason_name(failure.reason)))
		err.Rule = ruleOf(failure.rule)
		err.Feature = C.GoString(&failure.feature[0])
		err.RetryAfter = time.Duration(failure.retry_after_ms) * time.Millisecond
		err.UnitsInUse = uint64(failure.units_in_use)
		err.UnitsFrozen = uint64(failure.units_frozen)
		err.UnitsEntitled = uint64(failure.units_entitled)
	case C.LH_UNAVAILABLE:
		err.Kind = ErrUnavailable
	case C.LH_OVERLOADED:
		err.Kind = ErrOverloaded
	case C.LH_INVALID:
		err.Kind = ErrInvalid
	case C.LH_CLOSED:
		err.Kind = ErrClosed
	}
	return err
}

func ruleOf(rule C.lh_rule) Rule {
	if rule == C.LH_RULE_NONE {
		return ""
	}
	return Rule(C.GoString(C.lh_rule_name(rule)))
}

func invalid(format string, values ...any) error {
	return &Error{Kind: ErrInvalid, Text: fmt.Sprintf(format, values...)}
}
