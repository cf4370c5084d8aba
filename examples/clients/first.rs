//! Appends one record to the cluster of `plimsoll local`, as in docs/clients.md.

use plimsoll::{AsyncClient, ClientOptions, ShardId};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = std::env::args().nth(1).ok_or("give the address of a node")?;
    let client = AsyncClient::connect(ClientOptions::for_cluster("local", &[address])?).await?;
    let id = client.append(ShardId(0), "I survive").await?;
    println!("committed at index {}", id.index);
    Ok(())
}
