#!/usr/bin/env bash
# Cargo's RUSTC_WORKSPACE_WRAPPER in cross.sh: lets an older compiler accept the features that have become stable since.
# If it calls another one unstable, add the name from its message.
features=never_type,string_from_utf8_lossy_owned,trim_prefix_suffix
RUSTC_BOOTSTRAP=1 exec "$@" -Zcrate-attr="feature($features)" --allow unused_features
