FROM localhost/debian
RUN install-packages openvpn
WORKDIR /etc/openvpn
ENTRYPOINT ["openvpn"]
