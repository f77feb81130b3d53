package leasehold.sdk;

import static java.nio.charset.StandardCharsets.UTF_8;

/** The node in use, and totals since the client was opened. */
public final class State {
    /** {@code host:port}. Empty while no node that grants licenses answers. */
    public final String node;
    /** That node's site. Empty if it is not known. */
    public final String site;
    /** Checkouts that have ended with and without a license, and lapses, including evictions. */
    public final long grants, denials, lapses;

    State(byte[][] texts, long[] totals) {
        node = new String(texts[0], UTF_8);
        site = new String(texts[1], UTF_8);
        grants = totals[0];
        denials = totals[1];
        lapses = totals[2];
    }

    @Override
    public String toString() {
        return String.format("node %s, site %s, %d grants, %d denials, %d lapses", node, site,
                grants, denials, lapses);
    }
}
