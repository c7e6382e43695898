# Stands for the setup hooks of `stdenv`.
hooks_run=$((hooks_run + 1))
