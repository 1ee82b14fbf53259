FROM localhost/debian
COPY java /opt/java
ENV PATH=/opt/java/bin:$PATH
