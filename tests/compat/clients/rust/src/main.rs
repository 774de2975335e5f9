//! Exercises each API group of the crate `etcd-client`.
//!
//! Argument: comma-separated endpoints. Prints "kill the leader", then waits for a line on
//! stdin that confirms the kill.

use etcd_client::*;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tokio::time::timeout;

type TestResult = std::result::Result<(), Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> TestResult {
    let argument = std::env::args().nth(1).expect("endpoints");
    let endpoints: Vec<&str> = argument.split(',').collect();
    let mut client = Client::connect(&endpoints, None).await?;
    timeout(Duration::from_secs(100), async {
        keys(&mut client).await?;
        leases(&mut client).await?;
        locks(&mut client).await?;
        elections(&mut client).await?;
        leader_failover(&mut client).await
    })
    .await??;
    println!("rust: all passed");
    Ok(())
}

async fn keys(client: &mut Client) -> TestResult {
    client.put("greeting", "hello", None).await?;
    let again = client.put("greeting", "again", Some(PutOptions::new().with_prev_key())).await?;
    assert_eq!(again.prev_key().unwrap().value_str()?, "hello");
    for number in 0..10 {
        client.put(format!("many/{number}"), "x", None).await?;
    }
    let some = GetOptions::new()
        .with_prefix()
        .with_limit(3)
        .with_sort(SortTarget::Key, SortOrder::Descend);
    let found = client.get("many/", Some(some)).await?;
    assert_eq!((found.count(), found.kvs()[0].key_str()?), (10, "many/9"));

    let txn = Txn::new()
        .when([Compare::value("greeting", CompareOp::Equal, "again")])
        .and_then([TxnOp::put("won", "yes", None), TxnOp::get("greeting", None)])
        .or_else([TxnOp::put("won", "no", None)]);
    assert!(client.txn(txn).await?.succeeded());
    assert_eq!(client.get("won", None).await?.kvs()[0].value_str()?, "yes");
    let all = DeleteOptions::new().with_prefix();
    assert_eq!(client.delete("many/", Some(all)).await?.deleted(), 10);
    assert_eq!(client.member_list().await?.members().len(), 3);
    Ok(())
}

async fn leases(client: &mut Client) -> TestResult {
    let lease = client.lease_grant(60, None).await?.id();
    client.put("leased", "x", Some(PutOptions::new().with_lease(lease))).await?;
    let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert_eq!(responses.message().await?.unwrap().ttl(), 60);
    client.lease_revoke(lease).await?;
    assert_eq!(client.get("leased", None).await?.count(), 0);
    Ok(())
}

async fn locks(client: &mut Client) -> TestResult {
    let held = client.lock("lock", None).await?;
    let mut second = client.clone();
    let waiting = tokio::spawn(async move { second.lock("lock", None).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!waiting.is_finished());
    client.unlock(held.key()).await?;
    client.unlock(waiting.await??.key()).await?;
    Ok(())
}

async fn elections(client: &mut Client) -> TestResult {
    let lease = client.lease_grant(60, None).await?.id();
    let won = client.campaign("vote", "first", lease).await?;
    let leader = won.leader().unwrap();
    let mut seen = client.observe("vote").await?;
    assert_eq!(seen.message().await?.unwrap().kv().unwrap().value_str()?, "first");
    let mine = ProclaimOptions::new().with_leader(leader.clone());
    client.proclaim("still first", Some(mine)).await?;
    assert_eq!(seen.message().await?.unwrap().kv().unwrap().value_str()?, "still first");
    client.resign(Some(ResignOptions::new().with_leader(leader.clone()))).await?;
    assert!(client.leader("vote").await.is_err());
    client.lease_revoke(lease).await?;
    Ok(())
}

/// Writes, watches and holds a lease during a leader failover.
async fn leader_failover(client: &mut Client) -> TestResult {
    let lease = client.lease_grant(30, None).await?.id();
    client.put("kept", "x", Some(PutOptions::new().with_lease(lease))).await?;
    let first = client.put("count/", "", None).await?.header().unwrap().revision() + 1;
    let watching = tokio::spawn(watch(client.clone(), first));

    println!("kill the leader");
    let killed = tokio::spawn(async { BufReader::new(stdin()).lines().next_line().await });
    let (mut number, mut after) = (0, 0);
    while after < 200 {
        // Retry until the put succeeds. Writing the same key and value twice is harmless.
        let key = format!("count/{number}");
        let put = timeout(Duration::from_secs(3), client.put(key, "x", None));
        if let Ok(Ok(_)) = put.await {
            number += 1;
            after += usize::from(killed.is_finished());
        }
    }
    client.put("count/end", "", None).await?;
    assert_eq!(watching.await?, number);
    assert_eq!(client.get("kept", None).await?.count(), 1);
    Ok(())
}

/// Returns how many consecutive numbers the watch delivered. Reopens the watch if its member fails.
async fn watch(mut client: Client, mut revision: i64) -> usize {
    let mut next = 0;
    loop {
        let from = WatchOptions::new().with_prefix().with_start_revision(revision);
        let Ok(mut stream) = client.watch("count/", Some(from)).await else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        while let Ok(Some(response)) = stream.message().await {
            for event in response.events() {
                let pair = event.kv().unwrap();
                revision = pair.mod_revision() + 1;
                let name = &pair.key_str().unwrap()["count/".len()..];
                if name == "end" {
                    return next;
                }
                let number: usize = name.parse().unwrap();
                assert!(number <= next, "the watch skipped {next}: it continued with {number}");
                next = next.max(number + 1);
            }
        }
    }
}
