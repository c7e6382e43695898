#!/usr/bin/env bash
# Cargo's RUSTC_WRAPPER in test.sh: compiles the tests of store and p2p without optimisation.
#
# Cargo gives a crate's tests the level of its library. Optimising these takes minutes, and saves
# seconds. The model checkers and the simulator do need it.
if [[ " $* " == *" --test "* && ${CARGO_PKG_NAME-} == attic-@(store|p2p) && $CARGO_CRATE_NAME != models ]]; then
  exec "$@" -C opt-level=0
fi
exec "$@"
