#!/usr/bin/env bash
# Usage: jars.sh POM DIR
# Copies the jars that a POM names into DIR/libs with Maven, unless that was done for the same POM.
set -euo pipefail
pom=${1:?usage: jars.sh POM DIR}
dir=${2:?usage: jars.sh POM DIR}
cmp -s "$pom" "$dir/fetched.xml" && exit 0
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)
rm -rf "$dir/libs"
cp "$pom" "$dir/pom.xml"
mvn -q -B -f "$dir/pom.xml" dependency:copy-dependencies -DincludeScope=runtime \
    -DoutputDirectory="$dir/libs" >&2
cp "$pom" "$dir/fetched.xml"
