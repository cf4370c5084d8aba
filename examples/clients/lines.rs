//! Appends each line of standard input to shard 3, and prints it when the shard's stream returns it.
//! Usage: lines client.toml

use plimsoll::{AsyncClient, Index, ShardId, load_client};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::args().nth(1).unwrap_or("client.toml".to_owned());
    let client = AsyncClient::connect(load_client(path.as_ref())?).await?;
    let mut records = client.follow(ShardId(3), Index(1)).await?;
    for line in std::io::stdin().lines() {
        let id = client.append(ShardId(3), line?).await?;
        while let Some(record) = records.next().await.transpose()? {
            println!("{}", String::from_utf8_lossy(&record.payload));
            if record.id == id {
                break;
            }
        }
    }
    Ok(())
}
