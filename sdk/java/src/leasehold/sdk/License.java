package leasehold.sdk;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Objects;
import java.util.Set;
import java.util.function.Consumer;

/**
 * Units that the engine holds. The client renews them until you close the license, even if you keep
 * no reference to it. Any thread may use a license, also after it is closed.
 */
public final class License implements AutoCloseable {
    private final long handle;
    private final long callback = Native.CALLBACKS.incrementAndGet();
    /** The client's open licenses. It keeps the garbage collector from ending a call's license. */
    private final Set<License> held;

    private License(long handle, Set<License> held) {
        this.handle = handle;
        this.held = held;
    }

    static License of(long handle, Set<License> held) {
        License license = new License(handle, held);
        held.add(license);
        Handles.register(license, handle);
        return license;
    }

    /**
     * Whether the engine may start work with the license. If it has lapsed, the engine may finish
     * the running phone call, and the client tries to get a new one. This takes no lock and does
     * not allocate, so a thread that processes audio may call it.
     */
    public boolean isValid() {
        return Native.isValid(this, handle);
    }

    /** For how long the license stays valid without a renewal. Zero: it is not valid. */
    public Duration timeLeft() {
        return Duration.ofMillis(Native.leftMs(this, handle));
    }

    /**
     * {@code EVICTED} or {@code TOO_OLD} if the license was taken back, and otherwise empty. An
     * evicted license stays lapsed: end the call, report its work, and close the license.
     */
    public String eviction() {
        return new String(Native.eviction(this, handle), UTF_8);
    }

    /**
     * Gives {@code onChange} false when the license lapses, and true when it is valid again. It
     * runs on the client's thread. {@link #close} waits for it, so don't call that while you hold a
     * lock that {@code onChange} takes.
     */
    public void watch(Consumer<Boolean> onChange) {
        Native.WATCHERS.put(callback, Objects.requireNonNull(onChange));
        try {
            Native.watch(this, handle, callback);
        } catch (RuntimeException closed) {
            forget();
            throw closed;
        }
    }

    /** Counts speech recognitions for the vendor's bill. This does not wait for a node. */
    public void reportRecognitions(String feature, int count) {
        Native.report(this, handle, Native.bytes(feature), counted(count), 0, 0);
    }

    /** Counts speech syntheses for the vendor's bill. */
    public void reportSyntheses(String feature, int count) {
        Native.report(this, handle, Native.bytes(feature), 0, counted(count), 0);
    }

    /** Counts results of call progress analysis for the vendor's bill. */
    public void reportCpaResults(String feature, int count) {
        Native.report(this, handle, Native.bytes(feature), 0, 0, counted(count));
    }

    /** Returns the units in the background. A second call does nothing. */
    @Override
    public void close() {
        forget();
        Native.checkin(this, handle);
    }

    /** Returns the units, and waits until a node has confirmed that. */
    public void closeAndWait(Duration timeout) throws LeaseholdException {
        int timeoutMs = Native.milliseconds(timeout);
        forget();
        Native.checkinAndWait(this, handle, timeoutMs);
    }

    void forget() {
        Native.WATCHERS.remove(callback);
        held.remove(this);
    }

    private static int counted(int count) {
        if (count < 0) {
            throw new IllegalArgumentException("the count " + count + " is negative");
        }
        return count;
    }
}
