import static java.lang.System.Logger.Level.ERROR;
import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.protobuf.ByteString;
import io.grpc.*;
import java.io.IOException;
import java.nio.file.*;
import java.security.SecureRandom;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Function;
import leasehold.v1.LicensingGrpc;
import leasehold.v1.LicensingGrpc.LicensingBlockingStub;
import leasehold.v1.LicensingOuterClass.*;

/**
 * Gets licenses for calls from a Leasehold cluster, renews them, and reports the work for the bill.
 *
 * <pre>
 * try (var client = new LeaseholdClient(List.of("node-1:7400", "node-2:7400"), credentials)) {
 *     var license = client.checkout(Map.of("asr.tier1", 1, "tts.emma", 1));
 *     license.did("asr.tier1", 1, 0, 0);    // after each recognition
 *     license.close();                      // when the call has ended
 * }                                         // waits until all work is reported
 * </pre>
 *
 * The client uses only the nodes that you name: it does not ask for others with ListNodes. After an
 * outage, new calls return to the nodes of the own site, and running calls stay where they are.
 */
public final class LeaseholdClient implements AutoCloseable {
    private static final int MAX_ITEMS = 1024;         // nodes reject larger requests
    private static final long REQUEST_MS = 2_000;
    private static final long RETRY_MS = 100;
    private static final long AVOID_MS = 5_000;        // prefer other nodes after a failed request
    private static final long CHECKOUT_MS = 10_000;    // how long a new call waits for its license
    private static final long CHECKIN_MS = 30_000;     // later, the units are free anyway
    private static final long REPORT_MS = 10_000;      // a killed engine loses the work since then
    private static final long CLOSE_MS = 60_000;       // enough to restart all nodes
    private static final System.Logger LOG = System.getLogger("leasehold");

    private final List<Node> nodes = new ArrayList<>();
    private final Set<License> licenses = ConcurrentHashMap.newKeySet();
    private final ScheduledExecutorService tasks = Executors.newScheduledThreadPool(2);
    private volatile boolean isClosing;

    private final ByteString engineInstance = randomId();    // names this process for the nodes
    private final Queue<ReportItem> unreported = new ConcurrentLinkedQueue<>();
    private ReportRequest report;                            // null if all reports were answered
    private long reportNumber;
    private long collectedAt = now();
    private long workSince;                                  // no unreported work is older
    private long nextReportAt = now() + REPORT_MS;

    /** The addresses are HOST:PORT. Begin with the nodes of the engine's own site. */
    public LeaseholdClient(List<String> addresses, ChannelCredentials credentials) {
        for (String address : addresses) nodes.add(new Node(address, credentials));
        // Each task has its own thread, so that a slow report can't delay renewals.
        tasks.scheduleWithFixedDelay(() -> run(this::keepLicenses), 0, RETRY_MS, MILLISECONDS);
        tasks.scheduleWithFixedDelay(() -> run(this::sendReport), 0, RETRY_MS, MILLISECONDS);
    }

    /** Gets all of these units or none. Tries for 10 s, unless a person has to act first. */
    public License checkout(Map<String, Integer> units)
            throws LicenseException, InterruptedException {
        return checkoutFor("", units);
    }

    /** The same for a call of a tenant. */
    public License checkoutFor(String tenant, Map<String, Integer> units)
            throws LicenseException, InterruptedException {
        License license = new License(tenant, units);
        long giveUpAt = now() + CHECKOUT_MS;
        while (true) {
            checkout(license.node, List.of(license));
            if (license.isValid()) break;
            if (license.isFinal || now() >= giveUpAt) throw new LicenseException(license.problem);
            Thread.sleep(Math.max(0, Math.min(license.nextAt, giveUpAt) - now()));
        }
        licenses.add(license);
        return license;
    }

    /** Ends all licenses. Waits until units are returned and work is reported, up to a minute. */
    @Override
    public void close() {
        licenses.forEach(License::close);
        isClosing = true;
        long giveUpAt = now() + CLOSE_MS;
        while (!(licenses.isEmpty() && unreported.isEmpty()) && now() < giveUpAt)
            LockSupport.parkNanos(10_000_000);
        if (!unreported.isEmpty()) LOG.log(ERROR, "No node answers: some work is not reported");
        tasks.shutdownNow();
        for (Node node : nodes) node.channel.shutdownNow();
    }

    /** The license of one call. The client renews it until you close it. */
    public final class License {
        private final String tenant;
        private final Map<String, Integer> units;
        private final Map<String, FeatureUsage> work = new HashMap<>();    // not reported yet
        private long lapsedMs;              // time without a license, not reported yet
        private long sentAt;                // when the last successful request was sent
        private long nextAt;                // when to send the next request
        private ByteString requestId = randomId();
        private boolean needsCheckout = true;
        private boolean isFinal;            // no checkout can succeed until a person has acted
        private String problem;
        private volatile Node node = next(null);    // gets the next request
        private volatile ByteString receipt;
        private volatile boolean hasLapsed, isEvicted, isReturned;
        private volatile long validUntil, closedAt = Long.MAX_VALUE;

        private License(String tenant, Map<String, Integer> units) {
            this.tenant = tenant;
            this.units = units;
        }

        /** If this is false, the call may go on to its end, but don't start another one with it. */
        public boolean isValid() {
            return now() < validUntil;
        }

        /** Whether the license was taken back for good. Then end the call. */
        public boolean isEvicted() {
            return isEvicted;
        }

        /** Whether the call was without a license for a time. Ask after close(). */
        public boolean hasLapsed() {
            return hasLapsed;
        }

        /** The address of the node that serves this license. */
        public String node() {
            return node.address;
        }

        /** Counts work for the bill. CPA results are results of call progress analysis. */
        public synchronized void did(
                String feature, int recognitions, int syntheses, int cpaResults) {
            FeatureUsage sum = work.getOrDefault(feature, FeatureUsage.getDefaultInstance());
            work.put(feature, sum.toBuilder().setFeature(feature)
                    .setRecognitions(sum.getRecognitions() + recognitions)
                    .setSyntheses(sum.getSyntheses() + syntheses)
                    .setCpaResults(sum.getCpaResults() + cpaResults).build());
        }

        /** Ends the license. The client returns the units and reports the work soon afterwards. */
        public synchronized void close() {
            countLapse();
            closedAt = Math.min(closedAt, now());
        }

        private synchronized void countLapse() {
            long lapsed = now() - validUntil;
            if (validUntil == 0 || lapsed <= 0 || closedAt != Long.MAX_VALUE) return;
            hasLapsed = true;
            lapsedMs += lapsed;
        }

        private synchronized ReportItem takeWork() {
            ReportItem item = ReportItem.newBuilder().setReceipt(receipt)
                    .addAllUsage(work.values()).setOverrunMs(lapsedMs).build();
            work.clear();
            lapsedMs = 0;
            return item;
        }
    }

    /** Sends what is due: up to 1,024 items in a request to a node. The rest follows in 0.1 s. */
    private void keepLicenses() {
        Map<Node, List<License>> renewals = new HashMap<>();
        Map<Node, List<License>> checkouts = new HashMap<>();
        Map<Node, List<License>> checkins = new HashMap<>();
        long now = now();
        for (License license : licenses) {
            boolean isClosed = license.closedAt <= now;
            if (license.isReturned || !isClosed && license.nextAt > now) continue;
            if (license.validUntil <= now) license.needsCheckout = true;
            if (license.node.avoidUntil > now) license.node = next(license.node);
            var batches = isClosed ? checkins : license.needsCheckout ? checkouts : renewals;
            var batch = batches.computeIfAbsent(license.node, any -> new ArrayList<>());
            if (batch.size() < MAX_ITEMS) batch.add(license);
        }
        renewals.forEach(this::renew);
        checkouts.forEach(this::checkout);
        checkins.forEach(this::checkin);
    }

    private void checkout(Node node, List<License> batch) {
        CheckoutRequest.Builder request = CheckoutRequest.newBuilder();
        request.setEngineInstance(engineInstance);
        for (License license : batch) {
            // A repeated request has the same id, so that a node does not grant the units twice.
            CheckoutItem.Builder item = request.addItemsBuilder().setRequestId(license.requestId);
            item.setTenant(license.tenant);
            if (license.receipt != null) item.setReplacedReceipt(license.receipt);
            license.units.forEach((name, n) -> item.addLinesBuilder().setFeature(name).setUnits(n));
        }
        long sentAt = now();
        CheckoutResponse response = ask(node, stub -> stub.checkout(request.build()));
        for (int i = 0; i < batch.size(); i++) {
            License license = batch.get(i);
            if (response != null && response.getAnswers(i).hasGranted()) {
                Granted granted = response.getAnswers(i).getGranted();
                license.requestId = randomId();
                extend(license, sentAt, granted.getReceipt(), granted.getValidForMs());
            } else {
                retry(license, response == null ? null : response.getAnswers(i).getDenied());
            }
        }
    }

    private void renew(Node node, List<License> batch) {
        RenewRequest.Builder request = RenewRequest.newBuilder();
        request.setEngineInstance(engineInstance);
        long sentAt = now();
        for (License license : batch)
            request.addItemsBuilder().setReceipt(license.receipt).setAgeMs(sentAt - license.sentAt);
        RenewResponse response = ask(node, stub -> stub.renew(request.build()));
        for (int i = 0; i < batch.size(); i++) {
            License license = batch.get(i);
            if (response != null && response.getAnswers(i).hasRenewed()) {
                Renewed renewed = response.getAnswers(i).getRenewed();
                extend(license, sentAt, renewed.getReceipt(), renewed.getValidForMs());
            } else {
                retry(license, response == null ? null : response.getAnswers(i).getDenied());
            }
        }
    }

    private void extend(License license, long sentAt, ByteString receipt, long validForMs) {
        long until = sentAt + validForMs * 99 / 100;    // clocks may differ by 1 %
        if (!receipt.isEmpty()) license.receipt = receipt;
        if (now() >= (license.needsCheckout ? until : license.validUntil)) {
            // The answer came too late. Return the units, and check out again.
            license.needsCheckout = true;
            CheckinItem item = CheckinItem.newBuilder().setReceipt(license.receipt).build();
            CheckinRequest request = CheckinRequest.newBuilder().addItems(item).build();
            ask(license.node, stub -> stub.checkin(request));
            return;
        }
        license.countLapse();
        license.needsCheckout = false;
        license.sentAt = sentAt;
        license.nextAt = sentAt + validForMs / 3;
        license.validUntil = Math.max(license.validUntil, until);
    }

    /** Plans the next attempt after a denial, or after a failed request: then `denied` is null. */
    private void retry(License license, Denied denied) {
        Node node = license.node;
        long pauseMs = RETRY_MS;
        license.problem = node.address + ": " + node.failure;
        if (denied != null) {
            String remedy = remedy(denied);
            license.isFinal = remedy != null;
            license.problem = (denied.getReason() + " " + denied.getFeature()).trim()
                    + (license.isFinal ? ": " + remedy : "");
            switch (denied.getReason()) {
                case REASON_EXHAUSTED -> pauseMs = Math.max(RETRY_MS, denied.getRetryAfterMs());
                case REASON_RECEIPT_EXPIRED, REASON_RECEIPT_INVALID -> license.needsCheckout = true;
                case REASON_DRAINING, REASON_QUARANTINED ->
                        node.avoidUntil = now() + denied.getRetryAfterMs();
                default -> pauseMs = license.isFinal ? AVOID_MS : RETRY_MS;
            }
            switch (denied.getRule()) {
                case POLICY_RULE_EVICTED, POLICY_RULE_TOO_OLD -> {
                    license.isEvicted = true;
                    license.validUntil = Math.min(license.validUntil, now());
                }
                case POLICY_RULE_CAP_REACHED -> pauseMs += denied.getRetryAfterMs();
                default -> { }
            }
        }
        license.node = next(node);
        license.nextAt = license.isEvicted ? Long.MAX_VALUE : now() + pauseMs;
    }

    /** What a person has to do before a checkout can succeed. Null if it can succeed anyway. */
    private static String remedy(Denied denied) {
        if (denied.getRuleValue() != 0 && denied.getRetryAfterMs() == 0)
            return "the operator's policy does not allow this: " + denied.getRule();
        long most = denied.getUnitsEntitled();
        return switch (denied.getReason()) {
            case REASON_NO_ENTITLEMENT -> "install an entitlement";
            case REASON_NOT_ENTITLED -> denied.getRetryAfterMs() > 0 ? null
                    : most > 0 ? "ask for at most " + most + " units, or order more"
                    : "correct the name of the feature, or order the feature";
            case REASON_CONTRACT_ENDED -> "renew the contract, and install the new entitlement";
            case REASON_MAINTENANCE_ENDED -> "use an older engine, or order maintenance";
            case REASON_CONTACT_LAPSED -> "repair the cluster's connection to the vendor";
            case REASON_BAD_REQUEST -> "fix " + denied.getField() + ": " + denied.getExpected();
            case REASON_REQUEST_REUSED -> "fix the engine: a new checkout needs a new request id";
            default -> null;
        };
    }

    private void checkin(Node node, List<License> batch) {
        CheckinRequest.Builder request = CheckinRequest.newBuilder();
        for (License license : batch) request.addItemsBuilder().setReceipt(license.receipt);
        CheckinResponse response = ask(node, stub -> stub.checkin(request.build()));
        for (int i = 0; i < batch.size(); i++) {
            License license = batch.get(i);
            license.node = next(node);
            license.isReturned = response == null
                    ? now() > license.closedAt + CHECKIN_MS
                    : response.getAnswers(i).getDenied().getRetryAfterMs() == 0;
        }
    }

    /** Reports all work every 10 s. A report is repeated until a node answers, and counts once. */
    private void sendReport() {
        if (now() >= nextReportAt || isClosing) {
            nextReportAt = now() + REPORT_MS;
            if (unreported.isEmpty()) workSince = collectedAt;
            collectedAt = now();
            for (License license : licenses) {
                boolean isReturned = license.isReturned;
                ReportItem work = license.takeWork();
                if (work.getUsageCount() > 0 || work.getOverrunMs() > 0) unreported.add(work);
                if (isReturned) licenses.remove(license);
            }
        }
        if (report == null) {
            if (unreported.isEmpty()) return;
            report = ReportRequest.newBuilder()
                    .setEngineInstance(engineInstance).setNumber(++reportNumber)
                    .addAllItems(unreported.stream().limit(MAX_ITEMS).toList()).build();
        }
        Node node = next(null);
        report = report.toBuilder().setAgeMs(now() - workSince).build();
        // By now, the cluster may have counted and forgotten it.
        if (report.getAgeMs() > 1_800_000)
            report = report.toBuilder().setFirstAttemptClockMs(0).build();
        ReportResponse response = ask(node, stub -> stub.report(report));
        // INVALID_ARGUMENT means that no node will ever accept this report.
        if (response == null && !node.failure.startsWith("INVALID_ARGUMENT")) return;
        if (response != null) {
            for (UncountedWork work : response.getUncountedList())
                LOG.log(ERROR, "Not counted: {0}: {1}", work.getFeature(), work.getReason());
            nextReportAt = Math.max(nextReportAt, now() + response.getNextAfterMs());
        }
        for (int i = 0; i < report.getItemsCount(); i++) unreported.remove();
        report = null;
    }

    /** Sends a request. Returns null if it failed: then other nodes are preferred for 5 s. */
    private static <T> T ask(Node node, Function<LicensingBlockingStub, T> request) {
        try {
            // After failures, gRPC waits up to 2 minutes before it connects again. Don't wait.
            node.channel.resetConnectBackoff();
            return request.apply(LicensingGrpc.newBlockingStub(node.channel)
                    .withDeadlineAfter(REQUEST_MS, MILLISECONDS));
        } catch (StatusRuntimeException e) {
            node.failure = e.getMessage() + (e.getCause() == null ? "" : ": " + e.getCause());
            boolean isNew = now() >= node.avoidUntil;
            node.avoidUntil = now() + AVOID_MS;
            if (isNew) LOG.log(WARNING, "{0}: {1}", node.address, node.failure);
            return null;
        }
    }

    /** The node after this one, or the first one after null. Skips nodes that failed lately. */
    private Node next(Node last) {
        int first = nodes.indexOf(last) + 1;
        for (int i = first; i < first + nodes.size(); i++) {
            Node node = nodes.get(i % nodes.size());
            if (now() >= node.avoidUntil) return node;
        }
        return nodes.get(first % nodes.size());
    }

    private static final class Node {
        final String address;
        final ManagedChannel channel;
        volatile long avoidUntil;
        volatile String failure;

        Node(String address, ChannelCredentials credentials) {
            this.address = address;
            // Pings find a dead connection before a request needs it.
            channel = Grpc.newChannelBuilder(address, credentials).disableRetry()
                    .keepAliveTime(10, TimeUnit.SECONDS).keepAliveTimeout(1, TimeUnit.SECONDS)
                    .keepAliveWithoutCalls(true).build();
            channel.getState(true);    // connects at once, so that the first call does not wait
        }
    }

    /** Logs errors of a task. Otherwise the scheduler would end the task silently. */
    private static void run(Runnable task) {
        try {
            task.run();
        } catch (RuntimeException e) {
            LOG.log(ERROR, "Error in the license client", e);
        }
    }

    /** Milliseconds on a clock that runs on while the machine is suspended. */
    private static long now() {
        try {
            String seconds = Files.readString(Path.of("/proc/uptime")).split(" ")[0];
            return (long) (Double.parseDouble(seconds) * 1000);
        } catch (IOException e) {
            return System.nanoTime() / 1_000_000;    // not Linux
        }
    }

    private static ByteString randomId() {
        byte[] id = new byte[16];
        new SecureRandom().nextBytes(id);
        return ByteString.copyFrom(id);
    }

    /** No license for a call. The message says why, and what to do if a person has to act. */
    @SuppressWarnings("serial")
    public static final class LicenseException extends Exception {
        LicenseException(String message) {
            super(message);
        }
    }
}
