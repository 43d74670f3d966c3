# Builds the files of a release, and runs them. For a tag, it also pushes the image and drafts the release.
# See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  build:
    strategy:
      matrix:
        include:
          - {system: linux, runner: ubuntu-24.04, native: x86_64, cross: aarch64, vendor: unknown-linux-gnu}
          - {system: macos, runner: macos-15, native: aarch64, cross: x86_64, vendor: apple-darwin}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component llvm-tools --target ${{ matrix.cross }}-${{ matrix.vendor }}
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: test "v$(cargo pkgid --package larder | sed 's/.*[#@]//')" = "$GITHUB_REF_NAME"
      - if: matrix.system == 'linux'
        uses: mamba-org/setup-micromamba@v2
      - if: matrix.system == 'linux'
        run: sudo apt-get update && sudo apt-get install --yes mmdebstrap debian-archive-keyring redis-tools
      - if: runner.os == 'macOS'
        run: brew install redis
      - name: Build
        run: |
          IMAGE_REPOSITORY=ghcr.io/$(tr '[:upper:]' '[:lower:]' <<<"$GITHUB_REPOSITORY") \
            server/package/dist ${{ matrix.native }} ${{ matrix.cross }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.system }}
          path: target/dist/larder*
          if-no-files-found: error

  try:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        include:
          - {system: linux, arch: x86_64, runner: ubuntu-24.04}
          - {system: linux, arch: aarch64, runner: ubuntu-24.04-arm}
          - {system: macos, arch: x86_64, runner: macos-15-intel}
          - {system: macos, arch: aarch64, runner: macos-15}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: ${{ matrix.system }}
          path: files
      - name: The archive
        run: |
          mkdir unpacked
          tar -xzf files/larder-*-${{ matrix.system }}-${{ matrix.arch }}.tar.gz --strip-components=1 -C unpacked
          server/package/try unpacked/bin/larder
      - name: The archive on an old distribution
        if: matrix.system == 'linux'
        run: docker run --rm --volume "$PWD:/src:ro" centos:7 /src/server/package/try /src/unpacked/bin/larder
      - name: The Debian package
        if: matrix.system == 'linux'
        run: |
          sudo apt-get install --yes ./files/larder_*_"$(dpkg --print-architecture)".deb
          sudo systemctl start larder
          larder health
          sudo apt-get purge --yes larder
      - name: The image
        if: matrix.system == 'linux'
        run: |
          skopeo copy "oci-archive:$(echo files/larder-*-image.tar)" docker-daemon:larder:tried
          docker run --detach --name larder --env LARDER_CLUSTER_SECRET="$(openssl rand -hex 32)" larder:tried
          timeout 60 sh -c 'until docker exec larder larder health; do sleep 1; done'
          test "$(docker exec larder redis-cli ping)" = PONG
          docker load --input files/larder-*-image.tar

  publish:
    if: github.ref_type == 'tag'
    needs: try
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - run: sha256sum larder* >SHA256SUMS
      - name: Push the image
        run: |
          version=${GITHUB_REF_NAME#v}
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          skopeo copy --all "oci-archive:larder-$version-image.tar" "docker://ghcr.io/${GH_REPO,,}:$version"
      - name: Draft the release
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Larder ${GITHUB_REF_NAME#v}" \
            --notes "See [the changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)." \
            larder* SHA256SUMS
