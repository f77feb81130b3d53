import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.stream.Collectors;
import leasehold.sdk.Client;
import leasehold.sdk.ClusterCheck;
import leasehold.sdk.Counts;
import leasehold.sdk.DeniedException;
import leasehold.sdk.LeaseholdException;
import leasehold.sdk.License;
import leasehold.sdk.State;

/** The runner of the SDK for Java. ../README.md lists the commands. */
public final class Runner {
    private static final Duration WAIT = Duration.ofSeconds(60);

    private final Map<String, CompletableFuture<License>> started = new HashMap<>();
    private final Map<String, License> licenses = new HashMap<>();
    private final Map<String, List<String>> changes = new HashMap<>();
    private final List<byte[]> vendorKeys = new ArrayList<>();
    private Client client;

    private Runner() {}

    public static void main(String[] arguments) throws Throwable {
        Runner runner = new Runner();
        BufferedReader input =
                new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            try {
                System.out.println(runner.step(line.split(" ")));
            } catch (Exception failure) {
                System.out.println(described(failure));
            }
        }
    }

    private static String described(Throwable failure) throws Throwable {
        try {
            throw failure instanceof ExecutionException ? failure.getCause() : failure;
        } catch (DeniedException it) {
            String rule = it.rule.isEmpty() ? "" : " " + it.rule;
            return String.format("denied %s %d %s %d %d %d%s", it.reason, it.retryAfter.toMillis(),
                    it.feature, it.unitsInUse, it.unitsFrozen, it.unitsEntitled, rule);
        } catch (LeaseholdException it) {
            return "unavailable " + it.getMessage();
        } catch (IllegalArgumentException it) {
            return "invalid " + it.getMessage();
        } catch (CancellationException it) {
            return "canceled";
        } catch (IllegalStateException it) {
            return "closed";
        }
    }

    private Object step(String[] words) throws Exception {
        String name = words.length > 1 ? words[1] : "";
        String tenant = words.length > 3 ? words[3] : null;
        License license = licenses.get(name);
        long began = System.nanoTime();
        switch (words[0]) {
            case "trust":
                vendorKeys.clear();
                for (int at = 1; at < words.length; at++) {
                    vendorKeys.add(Files.readAllBytes(Paths.get(words[at])));
                }
                break;
            case "open": open(words); break;
            case "open-folder": openFolder(words); break;
            case "check": return check();
            case "sites":
                return client.checkSites()
                        .stream()
                        .map(site -> site.site + " " + site.reach)
                        .collect(Collectors.joining(" "));
            case "state":
                State state = client.state();
                return String.format("%s %s %d %d %d", state.node, state.site, state.grants,
                        state.denials, state.lapses);
            case "optional":
                return keep(name, client.checkoutOptional(null, units(words[2]), Duration.ZERO));
            case "checkout":
                return keep(name, client.checkoutFor(tenant, units(words[2]), Duration.ZERO));
            case "start":
                started.put(name, client.checkoutAsyncFor(tenant, units(words[2]), Duration.ZERO));
                break;
            case "answer": return keep(name, started.remove(name).get());
            case "cancel": started.get(name).cancel(false); break;
            case "valid": return license.isValid() ? "yes" : "no";
            case "left": return license.timeLeft().toMillis();
            case "eviction": return license.eviction().isEmpty() ? "NONE" : license.eviction();
            case "changes": return String.join(" ", changes.get(name));
            case "report":
                license.reportRecognitions(words[2], Integer.parseInt(words[3]));
                license.reportSyntheses(words[2], Integer.parseInt(words[4]));
                license.reportCpaResults(words[2], Integer.parseInt(words[5]));
                break;
            case "checkin": license.close(); break;
            case "checkin-wait": license.closeAndWait(WAIT); break;
            case "counts":
                Counts it = client.counts();
                return it.asking + " " + it.valid + " " + it.lapsed + " " + it.ending;
            case "flush": client.flush(WAIT); break;
            case "close":
                client.close(name.isEmpty() ? WAIT : Duration.ofMillis(Long.parseLong(name)));
                break;
            case "crowd": crowd(Integer.parseInt(words[1]), 1); break;
            case "fork": new ProcessBuilder("true").start().waitFor(); break;
            case "time-calls":
                crowd(Integer.parseInt(words[2]), Integer.parseInt(words[1]));
                return System.nanoTime() - began;
            case "time-valid":
                for (int left = Integer.parseInt(words[2]); left > 0; left--) {
                    license.isValid();
                }
                return System.nanoTime() - began;
            default: return "unknown command";
        }
        return "ok";
    }

    private void open(String[] words) {
        Client.Builder builder = Client.builder().site(words[2]);
        for (String node : words[1].split(",")) {
            builder.node(node.split("@")[0], node.split("@")[1]);
        }
        builder.deadlines(Duration.ZERO, Duration.ofMillis(Long.parseLong(words[3])),
                Duration.ofMillis(Long.parseLong(words[4])));
        if (words.length > 5) {
            builder.tls(Paths.get(words[5]), Paths.get(words[6]), Paths.get(words[7]));
        }
        vendorKeys.forEach(builder::vendorKey);
        client = builder.open();
    }

    private void openFolder(String[] words) {
        Path folder = Paths.get(words[1]);
        client = words.length > 3 ? Client.builder()
                                            .folder(folder, words[2])
                                            .stateDir(Paths.get(words[3]))
                                            .open()
                                  : Client.open(folder, words[2]);
    }

    private String check() throws LeaseholdException {
        ClusterCheck it = client.check();
        String vendor = it.isVendorVerified ? "verified" : "unverified";
        String state = it.isProvisional ? "provisional" : "current";
        String features = String.join(" ", it.features);
        return String.join(" ", it.address, it.clusterId, it.site, vendor, state, features);
    }

    private String keep(String name, License license) {
        List<String> seen = new CopyOnWriteArrayList<>(new String[] {"valid"});
        license.watch(isValid -> seen.add(isValid ? "valid" : "lapsed"));
        licenses.put(name, license);
        changes.put(name, seen);
        return "granted";
    }

    /** Half way, the licenses of the first calls are collected, which frees their memory. */
    private void crowd(int size, int times) throws Exception {
        List<FutureTask<Void>> calls = new ArrayList<>();
        for (int at = 0; at < size; at++) {
            calls.add(new FutureTask<>(() -> call(times)));
            new Thread(calls.get(at)).start();
            if (at == size / 2 && times == 1) {
                calls.get(0).get();
                System.gc();
            }
        }
        for (FutureTask<Void> call : calls) {
            call.get();
        }
    }

    private Void call(int times) throws LeaseholdException {
        for (int left = times; left > 0; left--) {
            License license = client.checkout("asr.tier1");
            license.reportRecognitions("asr.tier1", 1);
            license.closeAndWait(WAIT);
        }
        return null;
    }

    private static Map<String, Integer> units(String lines) {
        Map<String, Integer> units = new LinkedHashMap<>();
        for (String line : lines.split(",")) {
            units.put(line.split("=")[0], Integer.valueOf(line.split("=")[1]));
        }
        return units;
    }
}
