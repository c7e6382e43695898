# Runs the derivation's `command`, or else pretends to compile a package.
if [ -n "$command" ]; then
  eval "$command"
  exit
fi

# Tests count these lines.
echo "compiling $out"

# The program refers to its libraries, but neither to its tools nor to its source.
{
  echo "$name of release $release"
  for library in $libraries; do cat "$library/links-to"; done
  [ -z "$src" ] || cat "$src/main.txt"
} > "$out"

if [ -n "$dev" ]; then
  mkdir "$dev"
  echo "$out" > "$dev/links-to"
fi

# The manual has no references, and the same bytes in every release.
[ -z "$man" ] || echo "The manual of $name" > "$man"
