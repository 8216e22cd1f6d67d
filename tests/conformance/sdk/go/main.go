// Runs cases with the Go SDK: `conformance LABEL ADDRESSES NONCE CASE..`, or lists them: `conformance LABEL`.
package main

import (
	"os"
	"strings"

	"conformance/harness"
	_ "conformance/programs"
)

// Runs a worker instead: `conformance work QUEUE MODE`. Nil with the old release.
var work func(queue string)

func main() {
	if len(os.Args) == 2 {
		harness.List(os.Args[1])
	} else if os.Args[1] == "work" {
		work(os.Args[2])
	} else {
		harness.Run(os.Args[1], strings.Split(os.Args[2], ","), os.Args[3], os.Args[4:])
	}
}
