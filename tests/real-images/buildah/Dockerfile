FROM localhost/debian
RUN useradd --uid 1500 --create-home --groups staff app \
 && install -d -o app -g staff -m 2770 /data \
 && install -o app -g staff -m 640 /etc/debian_version /data/seed \
 && ln -s seed /data/link \
 && install -d -o app -g app -m 750 /srv/app \
 && rm -r /etc/issue /usr/share/common-licenses
# Steps that change nothing all produce the same layer.
RUN test -d /data
WORKDIR /srv/app
RUN true
COPY --chown=app:staff --chmod=640 greeting ./
RUN test -s greeting
ENV BUILDER=buildah
VOLUME /data
USER app
ENTRYPOINT ["sleep"]
CMD ["infinity"]
