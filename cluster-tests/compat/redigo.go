// Counts with redigo on the client port and with redisc on the cluster port, until the key "stop" exists.
// No command may fail, none is redirected twice, and no increment may be lost or repeated.
// The arguments are the address of a client port, and then those of cluster ports.
package main

import (
	"fmt"
	"log"
	"os"
	"time"

	"github.com/gomodule/redigo/redis"
	"github.com/mna/redisc"
)

const keys = 50

// The pool of redisc's own example.
func newPool(address string, options ...redis.DialOption) (*redis.Pool, error) {
	return &redis.Pool{
		MaxIdle: 2,
		Dial:    func() (redis.Conn, error) { return redis.Dial("tcp", address, options...) },
		TestOnBorrow: func(conn redis.Conn, _ time.Time) error {
			_, err := conn.Do("PING")
			return err
		},
	}, nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// Runs a command at the master of its key, and follows one redirect.
func run(cluster *redisc.Cluster, command string, key string) int {
	conn := must(redisc.RetryConn(cluster.Get(), 2, time.Millisecond))
	defer conn.Close()
	return must(redis.Int(conn.Do(command, key)))
}

func main() {
	plain := must(redis.Dial("tcp", os.Args[1]))
	must(plain.Do("MSET", "a", 1, "b", 2))
	if values := must(redis.Ints(plain.Do("MGET", "a", "b"))); values[0] != 1 || values[1] != 2 {
		log.Fatal("MGET: ", values)
	}
	plain.Close()

	cluster := &redisc.Cluster{StartupNodes: os.Args[2:], CreatePool: newPool}
	must(0, cluster.Refresh())
	for round := 1; run(cluster, "EXISTS", "stop") == 0; round++ {
		for number := 0; number < keys; number++ {
			if count := run(cluster, "INCR", fmt.Sprint("count", number)); count != round {
				log.Fatalf("count%d is %d in round %d", number, count, round)
			}
			time.Sleep(5 * time.Millisecond)
		}
		run(cluster, "INCR", "rounds")
	}
	fmt.Println("OK")
}
