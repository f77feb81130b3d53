# The image of a Leasehold node: the program, the libraries that it loads, and the certificates of
# public authorities. It has no shell and no package manager. The script `build` in this folder makes
# the build context. The build downloads nothing.
FROM scratch
LABEL org.opencontainers.image.title="Leasehold" org.opencontainers.image.licenses="Apache-2.0"

# ADD keeps the owners in the archive, so the node's user owns the folders that the node writes to.
ADD rootfs.tar /

# The user is a number, because the image has no /etc/passwd. This user must be able to read the cluster's secret, or its keys.
USER 10001:10001
VOLUME /var/lib/leasehold
# If the process of a removed node ended, Docker would restart it again and again.
ENV LEASEHOLD_STAY_IF_REMOVED=true
# The ports for engines, operators, other nodes, and HTTP (/metrics, /livez and /readyz).
EXPOSE 7400 7401 7402 7403
# The node needs up to 20 s to stop, because it first gives up its lease and leadership. Allow 30 s: docker stop -t 30.
STOPSIGNAL SIGTERM

ENTRYPOINT ["/usr/bin/leasehold"]
CMD ["serve", "--config", "/etc/leasehold/node.toml"]
