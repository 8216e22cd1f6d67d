#!/usr/bin/env node
// The command of the npm package. Runs the binary from the optional dependency that npm chose for this platform.
const { spawn } = require("node:child_process");
const { constants } = require("node:os");

const dependency = `@everlog-dev/${process.platform}-${process.arch}`;
let binary;
try {
  binary = require.resolve(`${dependency}/everlog`);
} catch {
  console.error(`cannot find ${dependency}: install everlog with its optional dependencies, on Linux or macOS`);
  process.exit(1);
}

const child = spawn(binary, process.argv.slice(2), { stdio: "inherit" });
for (const signal of ["SIGHUP", "SIGINT", "SIGTERM"]) {
  process.on(signal, () => child.kill(signal));
}
child.on("exit", (code, signal) => process.exit(code ?? 128 + constants.signals[signal]));
