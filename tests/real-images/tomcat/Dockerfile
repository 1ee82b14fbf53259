FROM localhost/java
ENV CATALINA_HOME=/usr/share/tomcat10 CATALINA_BASE=/var/lib/tomcat10
RUN groupadd --gid 1001 tomcat && useradd --uid 1001 --gid 1001 tomcat && install-packages tomcat10
WORKDIR $CATALINA_BASE
# Like the official image, this one verifies itself in steps that change nothing.
RUN test -x $CATALINA_HOME/bin/catalina.sh
RUN test -r conf/server.xml
RUN test -d webapps
USER 1001
EXPOSE 8080
CMD ["/usr/share/tomcat10/bin/catalina.sh", "run"]
