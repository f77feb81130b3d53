# The image of the vendor's License Node: the program, and `sh`, `curl` and a few file tools for event commands
# and backups. `build --image license-node` makes the build context. The build downloads nothing.
FROM scratch
LABEL org.opencontainers.image.title="Leasehold License Node" org.opencontainers.image.licenses="Apache-2.0"

ADD rootfs.tar /

USER 10001:10001
ENV PATH=/usr/bin:/bin
VOLUME /var/lib/license-node
# The ports for clusters, for /metrics, /healthz and /readyz, and for --office.
EXPOSE 7500 7501 7502

ENTRYPOINT ["/usr/bin/license-node"]
CMD ["serve", "--listen", "0.0.0.0:7500", "--metrics", "0.0.0.0:7501"]
