/**
 * Licenses for speech engines, from a Leasehold cluster. Begin with {@link leasehold.sdk.Client}.
 *
 * <p>A mistake in the engine or its settings is an {@link java.lang.IllegalArgumentException}, and
 * the use of a closed client is an {@link java.lang.IllegalStateException}. The package logs to the
 * logger {@code leasehold} of {@code java.util.logging}.
 */
package leasehold.sdk;
