package leasehold.sdk;

import java.nio.file.Path;
import java.time.Duration;
import java.time.LocalDate;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Open one client for the process, and check a license out for each phone call. The client renews
 * the license, moves it to another node if one fails, and reports the work that the vendor bills.
 * Any thread may use it.
 *
 * <p>If the JVM ends while a client is open, the client reports its work. It checks no license in
 * then, because other shutdown hooks may still finish calls. A hook that does so must close the
 * client afterwards, or the bill lacks that work.
 *
 * <p>In an application server, close the client when the application is undeployed. An open client
 * has a thread, which keeps the application's class loader from being collected.
 */
public final class Client implements AutoCloseable {
    private static final Duration TIMEOUT = Duration.ofSeconds(5);
    /** The client's thread ends at once after a close, unless a callback blocks it. */
    private static final long THREAD_END_TIMEOUT_MS = 1000;

    private final long handle;
    private final Set<License> held = ConcurrentHashMap.newKeySet();
    private final Thread atExit = new Thread(this::flushAtExit, "leasehold-exit");
    private final Thread callbacks = new Thread(this::runCallbacks, "leasehold");

    private Client(long handle) {
        this.handle = handle;
    }

    /** Begins the settings of a client. */
    public static Builder builder() {
        return new Builder();
    }

    /** Opens a client with the folder that the operators hand over, for an engine at a site. */
    public static Client open(Path folder, String site) {
        return builder().folder(folder, site).open();
    }

    /**
     * Checks that the client reaches a cluster, and which features it may use, without taking a
     * license. This blocks at most as long as a checkout. An exception names the cause, such as a
     * failed proof. It is a {@link DeniedException} if the cluster would deny every checkout.
     */
    public ClusterCheck check() throws LeaseholdException {
        return Native.check(this, handle);
    }

    /**
     * Checks whether the client reaches each site, as it must when its own site fails. This throws
     * only if no node answers.
     */
    public List<SiteCheck> checkSites() throws LeaseholdException {
        byte[][] texts = Native.checkSites(this, handle);
        List<SiteCheck> sites = new ArrayList<>();
        for (int at = 0; at < texts.length; at += 3) {
            sites.add(new SiteCheck(texts[at], texts[at + 1], texts[at + 2]));
        }
        return sites;
    }

    /** Checks out one unit of each feature, all or none. */
    public License checkout(String... features) throws LeaseholdException {
        Map<String, Integer> units = new LinkedHashMap<>();
        for (String feature : features) {
            units.merge(feature, 1, Integer::sum);
        }
        return checkout(units, Duration.ZERO);
    }

    /**
     * Checks out the units of each feature, all or none. If they are in use, this waits up to
     * {@code wait} (at most a minute) for them. An interrupt does not end the wait.
     */
    public License checkout(Map<String, Integer> units, Duration wait) throws LeaseholdException {
        return checkoutFor(null, units, wait);
    }

    /**
     * The same without blocking. The client's thread completes the future, so don't block in what
     * depends on it. Canceling the future cancels the checkout.
     */
    public CompletableFuture<License> checkoutAsync(Map<String, Integer> units, Duration wait) {
        return checkoutAsyncFor(null, units, wait);
    }

    /**
     * Like {@link #checkout(Map, Duration)}, for a call of a tenant. Null, or a name that the
     * operator's policy does not declare, stands for the client's default tenant.
     */
    public License checkoutFor(String tenant, Map<String, Integer> units, Duration wait)
            throws LeaseholdException {
        return License.of(ask(tenant, units, wait, false, 0), held);
    }

    /** Like {@link #checkoutAsync}, for a call of a tenant. */
    public CompletableFuture<License> checkoutAsyncFor(
            String tenant, Map<String, Integer> units, Duration wait) {
        return askAsync(tenant, units, wait, false);
    }

    /**
     * Like {@link #checkoutFor}, if the engine has a fallback, such as the next tier. Operators
     * then see a denial as a lack of units, and not as a caller who went without.
     */
    public License checkoutOptional(String tenant, Map<String, Integer> units, Duration wait)
            throws LeaseholdException {
        return License.of(ask(tenant, units, wait, true, 0), held);
    }

    /** Like {@link #checkoutOptional}, without blocking. */
    public CompletableFuture<License> checkoutAsyncOptional(
            String tenant, Map<String, Integer> units, Duration wait) {
        return askAsync(tenant, units, wait, true);
    }

    private CompletableFuture<License> askAsync(
            String tenant, Map<String, Integer> units, Duration wait, boolean isOptional) {
        CompletableFuture<License> answer = new CompletableFuture<>();
        long callback = Native.CALLBACKS.incrementAndGet();
        Native.ANSWERS.put(callback, (granted, failure) -> complete(answer, granted, failure));
        try {
            long ticket = ask(tenant, units, wait, isOptional, callback);
            answer.whenComplete((license, failure) -> Native.cancel(this, handle, ticket));
        } catch (LeaseholdException | RuntimeException failure) {
            Native.ANSWERS.remove(callback);
            answer.completeExceptionally(failure);
        }
        return answer;
    }

    /** How many checkouts the client has in each state. */
    public Counts counts() {
        long[] numbers = new long[4];
        Native.counts(this, handle, numbers);
        return new Counts(numbers);
    }

    /** The node in use, and the totals of grants, denials and lapses. This asks no node. */
    public State state() {
        long[] totals = new long[3];
        return new State(Native.state(this, handle, totals), totals);
    }

    /**
     * Reports all work now, and waits until nodes have confirmed that and all check-ins. After the
     * timeout, it saves the work in the {@link Builder#stateDir}, and throws.
     */
    public void flush(Duration timeout) throws LeaseholdException {
        Native.flush(this, handle, Native.milliseconds(timeout));
    }

    /** Closes the client with a timeout of 5 s. */
    @Override
    public void close() throws LeaseholdException {
        close(TIMEOUT);
    }

    /**
     * Checks all licenses in, and waits as {@link #flush} does. The client is closed even if this
     * throws. A second call does nothing.
     */
    public void close(Duration timeout) throws LeaseholdException {
        int timeoutMs = Native.milliseconds(timeout);
        try {
            Runtime.getRuntime().removeShutdownHook(atExit);
        } catch (IllegalStateException exiting) {
            // The hook runs already, which does no harm.
        }
        try {
            Native.close(this, handle, timeoutMs);
        } finally {
            held.forEach(License::forget);
            awaitThreadEnd();
        }
    }

    /** Application servers report a leak if a thread outlives its application. */
    private void awaitThreadEnd() {
        if (Thread.currentThread() == callbacks) {
            return;
        }
        try {
            callbacks.join(THREAD_END_TIMEOUT_MS);
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
        }
    }

    private long ask(String tenant, Map<String, Integer> units, Duration wait, boolean isOptional,
            long callback) throws LeaseholdException {
        Map<String, Integer> lines = new LinkedHashMap<>(units);
        byte[][] features = Native.allBytes(lines.keySet().toArray());
        long[] numbers = lines.values().stream().mapToLong(Integer::longValue).toArray();
        return Native.checkout(this, handle, Native.bytes(tenant), features, numbers,
                Native.milliseconds(wait), isOptional, callback);
    }

    private void complete(CompletableFuture<License> answer, long granted, Exception failure) {
        if (failure != null) {
            answer.completeExceptionally(failure);
            return;
        }
        License license = License.of(granted, held);
        if (!answer.complete(license)) {
            license.close();
        }
    }

    private void runCallbacks() {
        boolean isOpen = true;
        while (isOpen) {
            isOpen = Native.dispatch(this, handle);
        }
    }

    private void flushAtExit() {
        try {
            flush(TIMEOUT);
        } catch (LeaseholdException failure) {
            // Another hook has removed the handlers of the log by now.
            System.err.println("leasehold: " + failure.getMessage());
        } catch (IllegalStateException closed) {
            // Another hook closes the client, which reports the work, too.
        }
    }

    /** The settings of a client. {@link #open} checks them. */
    public static final class Builder {
        private final List<String> nodes = new ArrayList<>();
        private final List<byte[]> vendorKeys = new ArrayList<>();
        private boolean hasEmptyKeyList;
        private String site;
        private Path folder, stateDir, ca, certificate, key;
        private byte[][] pems;
        private String serverName;
        private LocalDate buildDate;
        private String engineVersion;
        private boolean learnsNodes = true;
        private int connectMs, requestMs, checkoutMs;

        private Builder() {}

        /**
         * Takes the nodes and the TLS files from the folder that the operators hand over, unless
         * other methods give these. The site is the engine's own.
         */
        public Builder folder(Path folder, String site) {
            this.folder = Objects.requireNonNull(folder, "folder");
            return site(site);
        }

        /**
         * A folder for the work that no node confirms in a flush or close. The next client with
         * that folder sends it. Engines with the same certificate name may share one.
         */
        public Builder stateDir(Path stateDir) {
            this.stateDir = stateDir;
            return this;
        }

        /** Adds {@code host:port}. Add 1 to 64 nodes, at least one of each site. */
        public Builder node(String address, String site) {
            nodes.add(address);
            nodes.add(site);
            return this;
        }

        /** The engine's own site. The client prefers its nodes. */
        public Builder site(String site) {
            this.site = site;
            return this;
        }

        /**
         * PEM files, which the client reads again for each new connection. Without them,
         * connections are not encrypted. The last two are null if nodes require no certificate.
         */
        public Builder tls(Path ca, Path certificate, Path key) {
            if (ca == null) {
                throw new IllegalArgumentException("TLS needs the file of the authority (ca)");
            }
            this.ca = ca;
            this.certificate = certificate;
            this.key = key;
            pems = null;
            return this;
        }

        /**
         * Like {@link #tls}, with the contents of the files. To use a renewed certificate, open a
         * new client. Of the two methods, the last call counts.
         */
        public Builder tlsPem(byte[] ca, byte[] certificate, byte[] key) {
            if (ca == null) {
                throw new IllegalArgumentException("TLS needs the certificate of the CA (ca)");
            }
            pems = new byte[][] {ca.clone(), copyOf(certificate), copyOf(key)};
            return this;
        }

        /** The name in the nodes' certificates, if it is not the host of their addresses. */
        public Builder serverName(String serverName) {
            this.serverName = serverName;
            return this;
        }

        /**
         * Adds one of up to 16 public keys of the vendor: the contents of its file. The client then
         * uses only nodes that prove that the vendor licenses their cluster. This needs TLS. Write
         * the key into the engine's code, because a customer can replace a file. If the key is null
         * or not valid, {@link #open} fails.
         */
        public Builder vendorKey(byte[] key) {
            vendorKeys.add(copyOf(key));
            return this;
        }

        /** Calls {@link #vendorKey} for each key. If there is none, {@link #open} fails. */
        public Builder vendorKeys(Collection<byte[]> keys) {
            // If this threw, a caller could catch that and open a client without keys.
            if (keys == null || keys.isEmpty()) {
                hasEmptyKeyList = true;
            } else {
                keys.forEach(this::vendorKey);
            }
            return this;
        }

        /** Licenses whose maintenance ended before this day are not granted. */
        public Builder buildDate(LocalDate buildDate) {
            this.buildDate = buildDate;
            return this;
        }

        /** A version such as {@code 14.1.100}, which the cluster reports to the vendor. */
        public Builder engineVersion(String engineVersion) {
            this.engineVersion = engineVersion;
            return this;
        }

        /** Whether the client also uses the other nodes that these nodes name (true). */
        public Builder learnsNodes(boolean learnsNodes) {
            this.learnsNodes = learnsNodes;
            return this;
        }

        /**
         * The time to connect (1 s), for one request (2 s), and for all attempts of a checkout
         * (5 s). Zero stands for the default.
         */
        public Builder deadlines(Duration connect, Duration request, Duration checkout) {
            connectMs = Native.milliseconds(connect);
            requestMs = Native.milliseconds(request);
            checkoutMs = Native.milliseconds(checkout);
            return this;
        }

        /** Does not wait: the client connects with its first checkout. */
        public Client open() {
            if (hasEmptyKeyList) {
                throw new IllegalArgumentException("vendorKeys is empty: expected 1 to 16 keys");
            }
            byte[][] keys = vendorKeys.toArray(new byte[0][]);
            byte[][] texts = Native.allBytes(site, ca, certificate, key, serverName, buildDate,
                    engineVersion, folder, stateDir);
            byte[][] addresses = Native.allBytes(nodes.toArray());
            long handle = Native.open(
                    addresses, texts, pems, keys, learnsNodes, connectMs, requestMs, checkoutMs);
            Client client = new Client(handle);
            Handles.register(client, handle);
            Runtime.getRuntime().addShutdownHook(client.atExit);
            client.callbacks.setDaemon(true);
            client.callbacks.start();
            return client;
        }

        private static byte[] copyOf(byte[] bytes) {
            return bytes == null ? null : bytes.clone();
        }
    }
}
