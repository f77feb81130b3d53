package leasehold.sdk;

import java.time.Duration;

/** A node has denied the request. */
public final class DeniedException extends LeaseholdException {
    private static final long serialVersionUID = 1;

    /** Such as {@code EXHAUSTED}. The manual says what to do for each reason. */
    public final String reason;

    /** The rule of the policy that is the cause, such as {@code CAP_REACHED}, or empty. */
    public final String rule;

    /** When to ask again. Zero: that does not help. */
    public final Duration retryAfter;

    /** The feature that was denied. Empty if the reason concerns no single feature. */
    public final String feature;

    /** Units of that feature in the whole cluster, as far as the node knows. */
    public final long unitsInUse, unitsFrozen, unitsEntitled;

    DeniedException(String text, String reason, String rule, Duration retryAfter, String feature,
            long[] units) {
        super(text);
        this.reason = reason;
        this.rule = rule;
        this.retryAfter = retryAfter;
        this.feature = feature;
        unitsInUse = units[0];
        unitsFrozen = units[1];
        unitsEntitled = units[2];
    }
}
