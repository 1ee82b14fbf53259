// Prints what a program built by ko depends on: its user, its static files and its service account.
package main

import (
	"fmt"
	"os"
)

func read(path string) []byte {
	content, err := os.ReadFile(path)
	if err != nil {
		panic(err)
	}
	return content
}

func main() {
	fmt.Println(os.Args[0], os.Getuid(), os.Getgid())
	fmt.Printf("%s", read(os.Getenv("KO_DATA_PATH")+"/greeting"))
	fmt.Printf("%s\n", read("/var/run/secrets/kubernetes.io/serviceaccount/namespace"))
}
