package leasehold.sdk;

/**
 * No node has answered in time, or thousands of checkouts wait for an answer already. If a node has
 * denied the request, the exception is a {@link DeniedException}.
 */
public class LeaseholdException extends Exception {
    private static final long serialVersionUID = 1;

    LeaseholdException(String text) {
        super(text);
    }
}
