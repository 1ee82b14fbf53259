FROM scratch
ADD rootfs.tar /
COPY --chmod=755 install-packages /usr/local/sbin/
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
CMD ["bash"]
