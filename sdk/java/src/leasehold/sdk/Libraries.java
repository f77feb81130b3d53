package leasehold.sdk;

import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.Paths;

/** Loads the native libraries from the jar. */
final class Libraries {
    /** Names a folder for the files, for machines whose temporary folder is mounted with noexec. */
    private static final String FOLDER = "leasehold.tmpdir";

    private Libraries() {}

    static void load() {
        String parent = System.getProperty(FOLDER, System.getProperty("java.io.tmpdir"));
        try {
            Path folder = Files.createTempDirectory(Paths.get(parent), "leasehold");
            try {
                load(folder, "libleasehold.so.0");
                load(folder, "libleasehold_jni.so");
            } finally {
                Files.delete(folder);
            }
        } catch (IOException | UnsatisfiedLinkError error) {
            throw new UnsatisfiedLinkError("Leasehold's native libraries can't be loaded in " +
                                           parent + " (-D" + FOLDER +
                                           " names another folder): " + error);
        }
    }

    private static void load(Path folder, String name) throws IOException {
        String machine = System.getProperty("os.name") + "-" + System.getProperty("os.arch");
        Path file = folder.resolve(name).toAbsolutePath();
        try (InputStream bytes = Libraries.class.getResourceAsStream(machine + "/" + name)) {
            if (bytes == null) {
                throw new IOException("this jar was not built for " + machine);
            }
            Files.copy(bytes, file);
            System.load(file.toString());
        } finally {
            Files.deleteIfExists(file);
        }
    }
}
