FROM localhost/debian
RUN install-packages nginx \
 && ln -sf /dev/stdout /var/log/nginx/access.log \
 && ln -sf /dev/stderr /var/log/nginx/error.log
STOPSIGNAL SIGQUIT
USER 33
CMD ["nginx", "-g", "daemon off;"]
