FROM localhost/debian
# Without tzdata, /etc/localtime is a dangling link, as in many slim images.
RUN groupadd --gid 1883 mosquitto && useradd --uid 1883 --gid 1883 mosquitto \
 && install-packages mosquitto mosquitto-clients \
 && install -d -o mosquitto -g mosquitto /mosquitto/data /mosquitto/log \
 && rm -rf /usr/share/zoneinfo && ln -sf /usr/share/zoneinfo/Etc/UTC /etc/localtime
VOLUME ["/mosquitto/data", "/mosquitto/log"]
CMD ["mosquitto", "-c", "/etc/mosquitto/mosquitto.conf"]
