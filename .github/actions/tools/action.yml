name: Tools
description: Installs Rust, Python and micromamba. The scripts in .ci/ get their other tools themselves.

runs:
  using: composite
  steps:
    # A fixed version, because a new one can add a lint.
    - run: rustup toolchain install 1.100.1 --profile minimal --component clippy,rustfmt && rustup default 1.100.1
      shell: bash
    - uses: actions/setup-python@v5
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
