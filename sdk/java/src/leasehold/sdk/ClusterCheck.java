package leasehold.sdk;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;

/** The result of {@link Client#check}. */
public final class ClusterCheck {
    /** {@code host:port} of the node that answered. */
    public final String address;
    /** The id of the node's cluster. */
    public final String clusterId;
    /** The node's site. */
    public final String site;
    /** False only if the client has no vendor key. */
    public final boolean isVendorVerified;
    /** What this engine may use there. All units may be in use. The list is unmodifiable. */
    public final List<String> features;
    /** The node has no recent contact with a leader, so a later check may list other features. */
    public final boolean isProvisional;

    ClusterCheck(byte[] address, byte[] clusterId, byte[] site, boolean isVendorVerified,
            byte[][] features, boolean isProvisional) {
        this.address = new String(address, UTF_8);
        this.clusterId = new String(clusterId, UTF_8);
        this.site = new String(site, UTF_8);
        this.isVendorVerified = isVendorVerified;
        this.isProvisional = isProvisional;
        List<String> names = new ArrayList<>();
        for (byte[] feature : features) {
            names.add(new String(feature, UTF_8));
        }
        this.features = Collections.unmodifiableList(names);
    }

    @Override
    public String toString() {
        return String.format("cluster %s at %s, site %s, vendor %s, features %s", clusterId,
                address, site, isVendorVerified ? "verified" : "not verified", features);
    }
}
