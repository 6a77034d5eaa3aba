#!/usr/bin/env bash
# Usage: run.sh JOB DIR HOST:PORT
# Runs JOB/Job.java against a broker that already runs. Jars, the job's files and its log go to DIR.
# A job gets the address and an empty directory. It prints `result: ` and what it has checked.
set -euo pipefail
usage='usage: run.sh JOB DIR HOST:PORT'
here=$(cd "$(dirname "$0")" && pwd)
job=$here/${1:?$usage}
"$here/../jars.sh" "$job/pom.xml" "${2:?$usage}"
dir=$(cd "$2" && pwd)
rm -rf "$dir/files" && mkdir "$dir/files"
# Flink, Spark and Storm reach into these packages of the JDK.
opens=()
for package in java.lang java.lang.invoke java.lang.reflect java.io java.net java.nio java.util \
    java.util.concurrent java.util.concurrent.atomic sun.nio.ch sun.nio.cs sun.security.action \
    sun.util.calendar; do
    opens+=("--add-opens=java.base/$package=ALL-UNNAMED")
done
javac -proc:none -cp "$dir/libs/*" -d "$dir/classes" "$job/Job.java"
cd "$dir/files"
SPARK_LOCAL_IP=127.0.0.1 timeout -k 10 "${LIMIT:-900}" java -Xmx2g "${opens[@]}" \
    -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$dir/classes:$dir/libs/*" \
    Job "${3:?$usage}" "$dir/files" >"$dir/output" 2>"$dir/log" ||
    { tail -n 30 "$dir/log" "$dir/output"; exit 1; }
sed -n 's/^result: //p' "$dir/output"
