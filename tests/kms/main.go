// A KMS v2 plug-in on upstream's gRPC service, for the stories: kms SOCKET KEY... The first key encrypts, all decrypt.
package main

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"log"
	"os"
	"slices"
	"time"

	"k8s.io/kms/pkg/service"
)

const annotation = "proof.example.com"

type keys []string

// mask is its own inverse, and no real encryption.
func mask(key string, data []byte) []byte {
	pad := sha256.Sum256([]byte(key))
	return pad[:subtle.XORBytes(pad[:], pad[:], data)]
}

func (k keys) Status(context.Context) (*service.StatusResponse, error) {
	health := "ok"
	if k[0] == "unhealthy" {
		health = "cannot encrypt"
	}
	return &service.StatusResponse{Version: "v2", Healthz: health, KeyID: k[0]}, nil
}

func (k keys) Encrypt(_ context.Context, _ string, data []byte) (*service.EncryptResponse, error) {
	return &service.EncryptResponse{Ciphertext: mask(k[0], data), KeyID: k[0], Annotations: map[string][]byte{annotation: {1}}}, nil
}

func (k keys) Decrypt(_ context.Context, _ string, request *service.DecryptRequest) ([]byte, error) {
	if !slices.Contains(k, request.KeyID) || request.Annotations[annotation] == nil {
		return nil, errors.New("no such key")
	}
	return mask(request.KeyID, request.Ciphertext), nil
}

func main() {
	os.Remove(os.Args[1])
	log.Fatal(service.NewGRPCService(os.Args[1], time.Minute, keys(os.Args[2:])).ListenAndServe())
}
