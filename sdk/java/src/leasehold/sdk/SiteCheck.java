package leasehold.sdk;

import static java.nio.charset.StandardCharsets.UTF_8;

/** What {@link Client#checkSites} has found for one site. */
public final class SiteCheck {
    /** The site's name. */
    public final String site;
    /** {@code ANSWERS}, {@code NO_ANSWER}, or {@code NOT_CHECKED} if its address led elsewhere. */
    public final String reach;
    /** For people: the address that has answered, or else what is wrong. */
    public final String detail;

    SiteCheck(byte[] site, byte[] reach, byte[] detail) {
        this.site = new String(site, UTF_8);
        this.reach = new String(reach, UTF_8);
        this.detail = new String(detail, UTF_8);
    }

    @Override
    public String toString() {
        return site + " " + reach + ": " + detail;
    }
}
