package leasehold.sdk;

import java.lang.ref.PhantomReference;
import java.lang.ref.Reference;
import java.lang.ref.ReferenceQueue;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Frees the memory of a client or license when no thread can reach its object. So one thread may
 * close a license while another one still asks whether it is valid.
 */
final class Handles {
    private static final ReferenceQueue<Object> UNREACHABLE = new ReferenceQueue<>();
    private static final Map<Reference<?>, Long> HANDLES = new ConcurrentHashMap<>();

    private Handles() {}

    /** Also frees the handles that have become unreachable, so that this needs no thread. */
    static void register(Object owner, long handle) {
        HANDLES.put(new PhantomReference<>(owner, UNREACHABLE), handle);
        for (Reference<?> gone = UNREACHABLE.poll(); gone != null; gone = UNREACHABLE.poll()) {
            Native.free(HANDLES.remove(gone));
        }
    }
}
