package leasehold.sdk;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.BiConsumer;
import java.util.function.Consumer;
import java.util.logging.Level;
import java.util.logging.Logger;

/** The functions of the C library, and its callbacks. See jni/leasehold_jni.c. */
final class Native {
    static final Logger LOG = Logger.getLogger("leasehold");

    /** The C library knows callbacks by these numbers. */
    static final AtomicLong CALLBACKS = new AtomicLong();

    static final Map<Long, BiConsumer<Long, Exception>> ANSWERS = new ConcurrentHashMap<>();
    static final Map<Long, Consumer<Boolean>> WATCHERS = new ConcurrentHashMap<>();

    /** Values of lh_status. */
    private static final int DENIED = 1, UNAVAILABLE = 2, OVERLOADED = 3, INVALID = 4, CANCELED = 6;

    /** By lh_level. */
    private static final Level[] LEVELS = {Level.SEVERE, Level.WARNING, Level.INFO};

    static {
        Libraries.load();
    }

    private Native() {}

    static native void bind(byte[] file);
    static native void free(long handle);

    static native long open(byte[][] nodes, byte[][] texts, byte[][] pems, byte[][] vendorKeys,
            boolean learnsNodes, int connectMs, int requestMs, int checkoutMs);
    static native ClusterCheck check(Client owner, long handle) throws LeaseholdException;
    static native byte[][] checkSites(Client owner, long handle) throws LeaseholdException;
    static native byte[][] state(Client owner, long handle, long[] totals);
    static native long checkout(Client owner, long handle, byte[] tenant, byte[][] features,
            long[] units, int waitMs, boolean isOptional, long callback) throws LeaseholdException;
    static native void cancel(Client owner, long handle, long ticket);
    static native boolean dispatch(Client owner, long handle);
    static native void counts(Client owner, long handle, long[] numbers);
    static native void flush(Client owner, long handle, int timeoutMs) throws LeaseholdException;
    static native void close(Client owner, long handle, int timeoutMs) throws LeaseholdException;

    static native boolean isValid(License owner, long handle);
    static native long leftMs(License owner, long handle);
    static native byte[] eviction(License owner, long handle);
    static native void watch(License owner, long handle, long callback);
    static native void report(License owner, long handle, byte[] feature, long recognitions,
            long syntheses, long cpaResults);
    static native void checkin(License owner, long handle);
    static native void checkinAndWait(License owner, long handle, int timeoutMs)
            throws LeaseholdException;

    static byte[] bytes(Object text) {
        if (text != null && text.toString().indexOf('\0') >= 0) {
            throw new IllegalArgumentException("a text has a zero character");
        }
        return text == null ? null : (text + "\0").getBytes(UTF_8);
    }

    static byte[][] allBytes(Object... texts) {
        byte[][] all = new byte[texts.length][];
        for (int at = 0; at < texts.length; at++) {
            all[at] = bytes(texts[at]);
        }
        return all;
    }

    static int milliseconds(Duration time) {
        if (time.isNegative() || time.compareTo(Duration.ofDays(24)) > 0) {
            throw new IllegalArgumentException(time + " is out of range: expected 0 to 24 days");
        }
        return (int)time.toMillis();
    }

    // The C side calls the methods below.

    private static Exception failure(int status, byte[] text, byte[] reason, byte[] rule,
            long retryAfterMs, long inUse, long frozen, long entitled, byte[] feature) {
        String message = new String(text, UTF_8);
        switch (status) {
            case DENIED:
                return new DeniedException(message, new String(reason, UTF_8),
                        new String(rule, UTF_8), Duration.ofMillis(retryAfterMs),
                        new String(feature, UTF_8), new long[] {inUse, frozen, entitled});
            case UNAVAILABLE:
            case OVERLOADED: return new LeaseholdException(message);
            case INVALID: return new IllegalArgumentException(message);
            case CANCELED: return new CancellationException(message);
            default: return new IllegalStateException(message);
        }
    }

    private static ClusterCheck checked(byte[] address, byte[] clusterId, byte[] site,
            boolean isVendorVerified, byte[][] features, boolean isProvisional) {
        return new ClusterCheck(
                address, clusterId, site, isVendorVerified, features, isProvisional);
    }

    private static void onAnswer(long callback, long license, Exception failure) {
        ANSWERS.remove(callback).accept(license, failure);
    }

    private static void onChange(long callback, boolean isValid) {
        try {
            WATCHERS.getOrDefault(callback, gone -> {}).accept(isValid);
        } catch (RuntimeException error) {
            LOG.log(Level.SEVERE, "the function that watches a license has failed", error);
        }
    }

    private static void onLog(int level, byte[] text) {
        LOG.log(LEVELS[level - 1], new String(text, UTF_8));
    }
}
