// An engine that makes one call, with a node on this machine.
package main

import (
	"fmt"
	"log"
)

func main() {
	client, err := Open(Settings{Nodes: map[string]string{"127.0.0.1:7400": "dev"}})
	check(err)
	license, err := client.Checkout(map[string]uint64{"asr.tier1": 1, "tts.chris": 1}, 0)
	check(err)
	fmt.Println("valid:", license.IsValid())
	check(license.Report("asr.tier1", 12, 0, 0))
	license.Checkin()
	check(client.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
