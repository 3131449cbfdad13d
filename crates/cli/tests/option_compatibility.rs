//! Tests that every combination of options either takes effect or is rejected as a usage error.

use crate::common::{fails, verified};

/// One command line per row. After the colon are the words that its error must contain.
const REJECTED: &str = "\
demo jacobi --model transactional --message-logging: --model --message-logging
demo jacobi --model transactional --block-size 8KiB: --model --block-size
demo jacobi --model transactional --team-checkpoint-interval 1s: --model --team-checkpoint-interval
cluster submit --join unix:x --model transactional --checkpoint-interval 1s ./a: --model --checkpoint-interval
demo jacobi --message-logging --on-failure shrink: --message-logging --on-failure
demo jacobi --checkpoint log: --checkpoint --model
run --heap-bytes 1GiB ./a: --server-option heap-bytes
run --chaos 1s ./a: --chaos demo
run --server-option checkpoint=log ./a: --checkpoint --model
demo bank --checkpoint independent: --checkpoint independent
demo jacobi --checkpoint-interval 64KiB: --checkpoint-interval --team-checkpoint-interval
demo bank --checkpoint-overhead 5: --checkpoint-overhead team
demo jacobi --model transactional --checkpoint-buffer 1GiB: --checkpoint-buffer --model
demo jacobi --checkpoint none --mtbf 24h: --mtbf none
demo jacobi --checkpoint-interval 5s --mtbf 24h: --mtbf fixed
demo jacobi --checkpoint-overhead 5% --mtbf 24h: --checkpoint-overhead --mtbf
demo jacobi --checkpoint-overhead 0: --checkpoint-overhead 0.1%
demo jacobi --checkpoint blocking --checkpoint-buffer 1GiB: --checkpoint-buffer blocking
cluster submit --join unix:x --checkpoint-interval 1s --checkpoint-overhead 5 ./a: --checkpoint-overhead fixed
demo bank --team-checkpoint-interval 1s: --team-checkpoint-interval team
demo bank --checkpoint none --checkpoint-interval 1s: none --checkpoint-interval
demo bank --checkpoint none --backup-to x: none --backup-to
page-server --dir x --checkpoint none --backup-to x: none --backup-to
demo bank --checkpoint none --keep-checkpoints 3: none --keep-checkpoints
demo bank --checkpoint none --compress none: none --compress
demo bank --segment-bytes 1MiB: --segment-bytes 1GiB
demo bank --heap-bytes 1.5GB: --heap-bytes 4KiB
demo bank --durability replicated: --durability --page-servers
demo bank --snoop multicast: --snoop --model
demo jacobi --snoop multicast --model transactional: --snoop --model
demo jacobi --snoop multicast --checkpoint none: --snoop --checkpoint
demo jacobi --snoop multicast --stations 1: --snoop --stations
demo jacobi --snoop-bytes 1MiB: --snoop-bytes requires
demo jacobi --station-cache-bytes 1MiB: --station-cache-bytes --model
demo run --station-cache-bytes 1MiB ./a: --station-cache-bytes executables
run --message-logging ./a: --message-logging built-in
run --block-size 8KiB ./a: --block-size built-in
demo bank --station-checkpoints induced: --station-checkpoints --coherence
page-server --dir x --station-checkpoints independent: --station-checkpoints --coherence
demo bank --coherence invalidate --durability durable: --coherence --durability
demo bank --coherence invalidate --checkpoint log: --coherence --checkpoint
demo bank --coherence invalidate --page-servers 3: --coherence --page-servers
demo bank --page-servers 3 --checkpoint blocking: --page-servers --checkpoint
demo bank --page-servers 3 --listen unix:x: --page-servers --listen
demo bank --election-timeout 1s: --election-timeout --page-servers
demo bank --backup-keep 2: --backup-keep --backup-to
demo bank --chaos 0s: --chaos 0.0 short
demo bank --chaos 500ms: short --chaos-interval
demo bank --chaos 900ms --chaos-interval 1s: short --chaos-interval
demo bank --chaos 5s --chaos-interval 1ms: --chaos-interval 50.0
demo bank --chaos-interval 500ms: --chaos-interval TIME
demo bank --chaos-seed 3: --chaos-seed TIME
demo bank --chaos 5: --chaos invalid
demo bank --wings 2: --wings
demo bank --stations 0: stations
demo jacobi --threads 0: --threads
demo bank --kill 3@1s --stations 2: --kill station 3 1 2
demo bank --page-servers 3 --kill server4@1s: server 4 server3
demo bank --kill soon: soon 2@1s
demo bank --timeline run.png: run.png .html .svg .json
page-server --dir x --timeline run.png: run.png .html .svg .json
station --join unix:x --timeline run.png: run.png .html .svg .json
page-server --dir x --snoop multicast=10.0.0.1:7000: --snoop
page-server --dir x --snoop capture=: --snoop
page-server --dir x --snoop loudly: --snoop
page-server --dir x --durability replicated: --durability --peers
page-server --dir x --listen unix:a --peers unix:a,unix:b,unix:c --checkpoint none: --checkpoint one server
page-server --dir x --listen unix:a --peers unix:a,unix:b,unix:c --restore 1: --restore --peers
demo jacobi --hosts a,b --kill 1@1s: --kill
demo jacobi --hosts a,b --chaos 1s: --chaos
demo jacobi --hosts a,b --on-failure shrink: --on-failure shrink
demo jacobi --hosts a,b --keys k: --keys
demo jacobi --hosts a,b --page-servers 3: --page-servers
demo jacobi --hosts a,b,c --checkpoint none: --checkpoint
demo jacobi --hosts a,b,c --shard-servers 1: --page-servers (3)
demo jacobi --shard-servers 1: --hosts
demo jacobi --hosts a,,b: invalid host
demo jacobi --hosts @/no/such/file: /no/such/file
demo jacobi --ssh rsh: --hosts";

#[test]
fn unsupported_combinations_are_usage_errors_that_name_both_options() {
    for row in REJECTED.lines() {
        let (line, words) = row.rsplit_once(": ").unwrap();
        fails(line, 2, &words.split(' ').collect::<Vec<_>>());
    }
    for target in ["", "2", "2@", "@1s", "two@1s", "2@1", "-1@1s", "serverx@1s"] {
        fails(&format!("demo bank --kill={target}"), 2, &["--kill"]);
    }
}

#[test]
fn team_checkpoints_adapt_to_the_model_and_follow_their_own_interval() {
    let transactional = "--model transactional --checkpoint log --checkpoint-interval 1MiB";
    // The run would not wait for a non-blocking checkpoint.
    let own_interval =
        "--checkpoint blocking --checkpoint-interval 1TiB --team-checkpoint-interval 1ms";
    for (options, has_checkpoints) in [(transactional, false), (own_interval, true)] {
        let line = format!("demo jacobi --side 64 --iterations 150 --json {options}");
        let run = verified(&line);
        assert_eq!(run["facts"]["checkpoints"] != 0, has_checkpoints, "{run}");
    }
}
