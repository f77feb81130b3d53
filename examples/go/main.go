// An engine that makes one call, with a node on this machine.
package main

import (
	"context"
	"fmt"
	"log"

	"leasehold"
)

func main() {
	nodes := []leasehold.Node{{Address: "127.0.0.1:7400", Site: "dev"}}
	client, err := leasehold.Open(leasehold.Config{Nodes: nodes, StateDir: "state"})
	if err != nil {
		log.Fatal(err)
	}
	err = call(context.Background(), client)
	client.Close() // reports the last work, and logs a failure
	if err != nil {
		log.Fatal(err)
	}
}

func call(ctx context.Context, client *leasehold.Client) error {
	license, err := client.Checkout(ctx, leasehold.Units{"asr.tier1": 1, "tts.chris": 1})
	if err != nil {
		return err
	}
	defer license.Checkin()
	fmt.Println("valid:", license.IsValid())
	return license.Report("asr.tier1", leasehold.Usage{Recognitions: 12}) // for the bill
}
