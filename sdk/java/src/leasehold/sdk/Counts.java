package leasehold.sdk;

/** How many checkouts a client has in each state. */
public final class Counts {
    /** Without an answer, valid, lapsed, and being checked in. */
    public final long asking, valid, lapsed, ending;

    Counts(long[] numbers) {
        asking = numbers[0];
        valid = numbers[1];
        lapsed = numbers[2];
        ending = numbers[3];
    }
}
