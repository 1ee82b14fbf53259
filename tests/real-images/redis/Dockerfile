FROM localhost/debian
RUN groupadd --gid 999 redis && useradd --uid 999 --gid 999 redis \
 && install-packages redis-server \
 && install -d -o redis -g redis -m 750 /data
VOLUME /data
WORKDIR /data
USER 999
ENTRYPOINT ["redis-server"]
