// Runs cases with the Go SDK: `conformance LABEL ADDRESSES NONCE CASE..`, or lists them: `conformance LABEL`.
package main

import (
	"os"
	"strings"

	"conformance/harness"
	_ "conformance/programs"
)

func main() {
	if len(os.Args) == 2 {
		harness.List(os.Args[1])
	} else {
		harness.Run(os.Args[1], strings.Split(os.Args[2], ","), os.Args[3], os.Args[4:])
	}
}
