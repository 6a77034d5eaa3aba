# Builds the wheels and the npm package `annals-server`, and keeps them as artifacts. It publishes nothing.
name: Packages

on:
  workflow_dispatch:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          # The tool is linked statically, so it runs on each Linux.
          - system: ubuntu-latest
            target: x86_64-unknown-linux-musl
            tag: manylinux_2_17_x86_64.musllinux_1_1_x86_64
          - system: macos-latest
            target: aarch64-apple-darwin
            tag: macosx_11_0_arm64
          - system: windows-latest
            target: x86_64-pc-windows-msvc
            tag: win_amd64
            suffix: .exe
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    env:
      WHEEL_TAG: ${{ matrix.tag }}
      CARGO_PROFILE_RELEASE_STRIP: "true"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install -y musl-tools
      - run: rustup toolchain install 1.95 --profile minimal --no-self-update --target ${{ matrix.target }}
      - run: cargo +1.95 build --locked --release --features cli,cluster --target ${{ matrix.target }}
      - run: .ci/packages build target/${{ matrix.target }}/release/annals${{ matrix.suffix }} dist
      - run: .ci/packages test dist
      - uses: actions/upload-artifact@v4
        with:
          name: for-${{ matrix.target }}
          path: |
            dist/*.whl
            dist/tools

  # One npm package has the tools of all systems.
  collect:
    needs: build
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: .ci/packages npm dist
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: |
            dist/*.whl
            dist/*.tgz
