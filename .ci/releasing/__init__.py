"""The parts of .ci/release.

tools        installs nfpm, skopeo and the signing library
build        builds the binary of one architecture
release      the inputs of a release, and the table of architectures
binary       checks and stamps a binary
kubectl      upstream's kubectl for the bundles, and the digest of its image
job_images   the table of Job images, such as helm's: their archives for the bundles, and their digests
directory    the files of a release, in the order in which they are made
signing      deterministic signatures
archives     reproducible tar, gzip and xz
components   what a binary contains; `sbom` and `notices` describe it
packages     deb, rpm and apk, from the installer's templates and `scripts.sh`
image        the OCI image
"""
