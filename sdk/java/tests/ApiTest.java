import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Arrays;
import java.util.Collections;
import leasehold.sdk.Client;
import leasehold.sdk.ClusterCheck;
import leasehold.sdk.LeaseholdException;

/** What only the SDK for Java has. {@code run} starts the node, and enables assertions. */
final class ApiTest {
    private static final String NODE = System.getenv("LEASEHOLD_ENGINES");
    private static final String VENDOR_KEY =
            "-----BEGIN PUBLIC KEY-----\n"
            + "MCowBQYDK2VwAyEA1xfBPCzWgFRYx8XB+ZBogd1gi5SSQnt78tXMBG1Zl8I=\n"
            + "-----END PUBLIC KEY-----\n";

    public static void main(String[] arguments) throws LeaseholdException {
        theStartCheckListsTheFeatures();
        noMistakeTurnsTheProofOff();
    }

    private static void theStartCheckListsTheFeatures() throws LeaseholdException {
        try (Client client = builder().open()) {
            ClusterCheck check = client.check();
            assert check.address.equals(NODE) && check.site.equals("dev") : check;
            assert !check.clusterId.isEmpty() && !check.isVendorVerified : check;
            assert check.features.equals(Arrays.asList("asr.tier1", "cpa")) : check;
        }
    }

    private static void noMistakeTurnsTheProofOff() throws LeaseholdException {
        byte[] key = VENDOR_KEY.getBytes(UTF_8);
        assertRefused(builder().vendorKeys(null), "1 to 16");
        assertRefused(builder().vendorKeys(Collections.emptyList()), "1 to 16");
        assertRefused(builder().vendorKeys(Collections.nCopies(17, key)), "1 to 16");
        assertRefused(builder().vendorKey(null), "vendor key 1");
        assertRefused(builder().vendorKey(key).vendorKey(new byte[0]), "vendor key 2");
        Client.Builder withCopy = builder().vendorKey(key);
        Arrays.fill(key, (byte)0);
        assertRefused(withCopy, "TLS");
    }

    private static Client.Builder builder() {
        return Client.builder().node(NODE, "dev");
    }

    private static void assertRefused(Client.Builder builder, String words)
            throws LeaseholdException {
        try {
            builder.open().close();
            throw new AssertionError("the client has opened: expected an error with " + words);
        } catch (IllegalArgumentException refusal) {
            assert refusal.getMessage().contains(words) : refusal;
        }
    }
}
