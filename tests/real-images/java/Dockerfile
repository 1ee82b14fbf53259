FROM localhost/debian
RUN install-packages default-jre-headless
