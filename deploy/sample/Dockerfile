# The build context is the extracted ztmesh-sample archive, which contains the static program shop.
FROM scratch
COPY shop /bin/shop
ENV PATH=/bin
USER 65532:65532
ENTRYPOINT ["shop"]
