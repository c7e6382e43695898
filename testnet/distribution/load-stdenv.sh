# Runs a script with the variables of `stdenv`.
source "$stdenv/setup"
source "$1"
