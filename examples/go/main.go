// A tour of Kvorum's gRPC API. docs/guide/grpc.md shows how to generate the package kvpb.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"time"

	"example/kvorum/kvpb"
	"google.golang.org/grpc"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	var address, keyspace string
	flag.StringVar(&address, "address", "127.0.0.1:7101", "the client address of any node")
	flag.StringVar(&keyspace, "keyspace", "demo", "a CP keyspace")
	flag.Parse()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	// These calls also work with Debian's grpc-go. Newer versions prefer grpc.NewClient.
	conn := must(grpc.Dial(address, grpc.WithInsecure()))
	defer conn.Close()
	kv := kvpb.NewKvClient(conn)
	header := &kvpb.RequestHeader{Keyspace: keyspace}
	key := []byte("example/order")

	// Put and get. The entry of an absent key is nil.
	must(kv.Put(ctx, &kvpb.PutRequest{Header: header, Put: &kvpb.Put{Key: key, Value: []byte("new")}}))
	entry := must(kv.Get(ctx, &kvpb.GetRequest{Header: header, Key: key})).Entry
	fmt.Printf("get: %s\n", entry.Value)

	// A watch is established once its first reply arrives.
	watch := must(kvpb.NewWatchClient(conn).Watch(ctx, &kvpb.WatchRequest{Keyspace: keyspace, Key: key}))
	must(watch.Recv())

	// Compare-and-set. The second one finds another version, which is a reply and not an error.
	unchanged := &kvpb.Condition{Kind: &kvpb.Condition_Version{Version: entry.Version}}
	for _, value := range []string{"paid", "cancelled"} {
		put := &kvpb.Put{Key: key, Value: []byte(value), Condition: unchanged}
		reply := must(kv.Put(ctx, &kvpb.PutRequest{Header: header, Put: put}))
		fmt.Printf("compare-and-set to %s: %t\n", value, reply.Applied)
	}

	// A lock ends with its lease. To wait or work for longer, call KeepLeaseAlive.
	leases := kvpb.NewLeasesClient(conn)
	lease := must(leases.GrantLease(ctx, &kvpb.GrantLeaseRequest{Keyspace: keyspace, TtlMs: 30_000})).Id
	name := []byte("example/shipping")
	lock := must(leases.Lock(ctx, &kvpb.LockRequest{Keyspace: keyspace, Name: name, Lease: lease}))

	// This transaction writes both keys or neither, and only while the lock is held.
	held := &kvpb.TxnCheck{Key: lock.Key, Condition: &kvpb.Condition{
		Kind: &kvpb.Condition_Present_{Present: &kvpb.Condition_Present{}},
	}}
	ship := &kvpb.Put{Key: key, Value: []byte("shipped")}
	count := &kvpb.Increment{Key: []byte("example/parcels"), Delta: 1}
	outcome := must(kvpb.NewTxnClient(conn).Transact(ctx, &kvpb.TransactRequest{Operations: []*kvpb.TxnOperation{
		{Keyspace: keyspace, Kind: &kvpb.TxnOperation_Check{Check: held}},
		{Keyspace: keyspace, Kind: &kvpb.TxnOperation_Put{Put: ship}},
		{Keyspace: keyspace, Kind: &kvpb.TxnOperation_Increment{Increment: count}},
	}}))
	if !outcome.Committed {
		log.Fatalf("the transaction failed: %v", outcome.Failure)
	}
	fmt.Println("transaction: committed")

	unlock := &kvpb.UnlockRequest{Keyspace: keyspace, Name: name, Lease: lease, Token: lock.Token}
	fmt.Printf("unlock: %t\n", must(leases.Unlock(ctx, unlock)).Released)
	must(leases.RevokeLease(ctx, &kvpb.LeaseRequest{Keyspace: keyspace, Id: lease}))

	for seen := 0; seen < 2; {
		for _, event := range must(watch.Recv()).Events {
			fmt.Printf("watch: %s %s\n", event.Kind, event.Entry.Value)
			seen++
		}
	}
}
