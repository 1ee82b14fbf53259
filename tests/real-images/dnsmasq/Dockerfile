FROM localhost/debian
# The file capability lets a user other than root bind port 53.
RUN install-packages dnsmasq-base libcap2-bin && setcap cap_net_bind_service=+ep /usr/sbin/dnsmasq
USER 65534:65534
ENTRYPOINT ["dnsmasq", "--keep-in-foreground", "--log-facility=-"]
