name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  packages:
    runs-on: ubuntu-22.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: cargo package --workspace --exclude={xtask,plurix-{bench,chaos,examples,fuzz,sim,skip}}
      - run: cargo xtask dist
      # A maintainer reviews the draft and publishes it.
      - run: gh release create --draft "$GITHUB_REF_NAME" target/dist/plurix[-_]*.{whl,tar.gz,deb}
        env:
          GH_TOKEN: ${{ github.token }}
