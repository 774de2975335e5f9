name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    # The archive and the Debian package need the C library of this system or a newer one, and must run on Debian 12.
    runs-on: ubuntu-22.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Compare the tag with the version
        run: test "$GITHUB_REF_NAME" = "v$(python -c 'import kvstore; print(kvstore.__version__)')"
      - run: make release
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: dist/release

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - name: Attach the artifacts, checksums and bill of materials to a draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum -c SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file ./*.changelog ./*
