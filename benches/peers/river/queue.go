// River, with the settings of its own benchmark, the command `river bench`.

package main

import (
	"context"
	"fmt"
	"log"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

const (
	// River fetches at most one job for each free worker, and by default only every 100 ms.
	maxWorkers    = 2000
	fetchCooldown = 2 * time.Millisecond
	pollInterval  = 20 * time.Millisecond
	bulkSize      = 5000
	// As for graphile-worker. The default of pgx is 4 on a small machine.
	poolSize = 25
	// River refuses a fifth priority.
	maxPriorities = 4
)

// With the rest of a payload, this gives about 200 bytes of JSON.
var text = strings.Repeat("x", 174)

type payload struct {
	Number int    `json:"number"`
	Text   string `json:"text"`
}

func (payload) Kind() string { return "bench" }

// A queue has a client that only inserts. Workers have other connections.
type queue struct {
	pool, workerPool *pgxpool.Pool
	client           *river.Client[pgx.Tx]
}

func open(port int) *queue {
	url := fmt.Sprintf("postgres://postgres@127.0.0.1:%d/postgres?sslmode=disable&pool_max_conns=%d", port, poolSize)
	pool := must(pgxpool.New(ctx, url))
	// The cooldown also limits the notifications of a client that inserts.
	client := must(river.NewClient(riverpgxv5.New(pool), config()))
	return &queue{pool: pool, workerPool: must(pgxpool.New(ctx, url)), client: client}
}

func config() *river.Config {
	logger := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	return &river.Config{FetchCooldown: fetchCooldown, FetchPollInterval: pollInterval, Logger: logger}
}

// worker returns a client that calls handle for each job, once it is started.
func (q *queue) worker(handle func()) *river.Client[pgx.Tx] {
	settings := config()
	settings.Queues = map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: maxWorkers}}
	settings.Workers = river.NewWorkers()
	river.AddWorker(settings.Workers, river.WorkFunc(func(context.Context, *river.Job[payload]) error {
		handle()
		return nil
	}))
	return must(river.NewClient(riverpgxv5.New(q.workerPool), settings))
}

// add inserts jobs with consecutive numbers, among which a number of priorities take turns. Several go by COPY, which is
// the fastest way that River has.
func (q *queue) add(first, count, priorities int) {
	if count == 1 {
		must(q.client.Insert(ctx, payload{first, text}, nil))
		return
	}
	jobs := make([]river.InsertManyParams, count)
	for index := range jobs {
		jobs[index].Args = payload{first + index, text}
		if priorities > 1 {
			jobs[index].InsertOpts = &river.InsertOpts{Priority: 1 + (first+index)%priorities}
		}
	}
	must(q.client.InsertManyFast(ctx, jobs))
}

func (q *queue) migrate() {
	migrator := must(rivermigrate.New(riverpgxv5.New(q.pool), &rivermigrate.Config{Logger: config().Logger}))
	must(migrator.Migrate(ctx, rivermigrate.DirectionUp, nil))
}

func (q *queue) clear() {
	must(q.pool.Exec(ctx, "TRUNCATE river_job"))
}

// prepare readies the server for draining a backlog.
func (q *queue) prepare() {
	must(q.pool.Exec(ctx, "VACUUM ANALYZE river_job"))
}

func (q *queue) expectUnfinished(expected int) {
	var count int
	check(q.pool.QueryRow(ctx, "SELECT count(*) FROM river_job WHERE state <> 'completed'").Scan(&count))
	if count != expected {
		log.Fatalf("%d jobs are unfinished, expected %d", count, expected)
	}
}
