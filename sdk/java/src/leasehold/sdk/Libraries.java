package leasehold.sdk;

import java.io.IOException;
import java.io.InputStream;
import java.nio.file.DirectoryStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.Paths;
import java.util.zip.CRC32;
import java.util.zip.CheckedInputStream;

/**
 * Loads the native libraries from the jar. A JVM may have several versions of the jar, at once or
 * one after the other, and each must run its own C library.
 */
final class Libraries {
    /** Names a folder for the files, for machines whose temporary folder is mounted with noexec. */
    private static final String FOLDER = "leasehold.tmpdir";

    private Libraries() {}

    static void load() {
        String parent = System.getProperty(FOLDER, System.getProperty("java.io.tmpdir"));
        try {
            Path folder = Files.createTempDirectory(Paths.get(parent), "leasehold");
            try {
                System.load(extract("libleasehold_jni.so", folder).toString());
                Native.bind(Native.bytes(extract("libleasehold.so.0", folder)));
            } finally {
                delete(folder);
            }
        } catch (IOException | UnsatisfiedLinkError error) {
            throw new UnsatisfiedLinkError("Leasehold's native libraries can't be loaded in " +
                                           parent + " (-D" + FOLDER +
                                           " names another folder): " + error);
        }
    }

    /**
     * Copies a library into the folder. The file's name has its size and checksum, by which
     * {@link Native#bind} recognizes a library that an earlier deployment has loaded.
     */
    private static Path extract(String name, Path folder) throws IOException {
        String machine = System.getProperty("os.name") + "-" + System.getProperty("os.arch");
        Path file = folder.resolve(name).toAbsolutePath();
        try (InputStream bytes = Libraries.class.getResourceAsStream(machine + "/" + name)) {
            if (bytes == null) {
                throw new IOException("this jar was not built for " + machine);
            }
            CRC32 checksum = new CRC32();
            long size = Files.copy(new CheckedInputStream(bytes, checksum), file);
            String unique = size + "-" + Long.toHexString(checksum.getValue()) + "-" + name;
            return Files.move(file, file.resolveSibling(unique));
        }
    }

    private static void delete(Path folder)throws IOException {
        try (DirectoryStream<Path> files = Files.newDirectoryStream(folder)) {
            for (Path file : files) {
                Files.delete(file);
            }
        }
        Files.delete(folder);
    }
}
