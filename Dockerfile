# The image of Weft: one static program and nothing else.
#
#   From source, in the image `rust`. Needs a registry, but no Rust on this machine:
#     docker build --tag weft .
#
#   With this machine's Rust. Pulls no image:
#     cargo static && docker build --target local --tag weft .
#
#   From any program that runs on this machine. It uses the stage `local`, up to the next empty line:
#     weft compose image
#
# `docker-compose up` uses the image `weft` if it exists, and builds it from source otherwise.
# The static program resolves host names itself, so no library has to be copied.

# The first stage, so that `--target local` stops before an image is pulled.
FROM scratch AS local
COPY target/x86_64-unknown-linux-gnu/release/weft /weft
ENV PATH=/ WEFT_DATA_DIR=/var/lib/weft WEFT_SOCKET=/run/weft/weft.sock
# `weft demo` writes to /tmp, which an empty image lacks: WORKDIR creates it.
WORKDIR /tmp
WORKDIR /
VOLUME /var/lib/weft
EXPOSE 9338/tcp 9338/udp
ENTRYPOINT ["/weft"]
CMD ["up"]

FROM rust:1.95 AS build
WORKDIR /src
COPY . .
# With an explicit target, the flags do not apply to procedural macros, which cannot be static. .cargo/config.toml explains them.
RUN target="$(rustc -vV | sed -n 's/^host: //p')" \
    && RUSTFLAGS='-C target-feature=+crt-static --cfg=getrandom_backend="linux_getrandom"' \
        cargo build --release --locked --package weft --target "$target" \
    && cp "target/$target/release/weft" /weft

FROM scratch
COPY --from=build /weft /weft
ENV PATH=/ WEFT_DATA_DIR=/var/lib/weft WEFT_SOCKET=/run/weft/weft.sock
# `weft demo` writes to /tmp, which an empty image lacks: WORKDIR creates it.
WORKDIR /tmp
WORKDIR /
VOLUME /var/lib/weft
EXPOSE 9338/tcp 9338/udp
ENTRYPOINT ["/weft"]
CMD ["up"]
