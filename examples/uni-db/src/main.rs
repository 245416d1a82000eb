//! Opens a uni-db database, and writes to it only while this process holds the write lease. See the README beside it.

mod lease;

use std::{collections::HashMap, error::Error, sync::Arc};

use leasehold::{Access, StoreLease, WriteLease};
use uni_db::{DataType, Uni, UniConfig, Value};

use self::lease::{Provider, WriteCheck, without_background_writes};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let lease = StoreLease::file("people.lock")?;
    let access = Access::read_write(WriteLease::Store(lease.clone()));
    // Before the database is opened, which writes to it. An error if another process is writing.
    let guard = Arc::new(access.write().await?);

    let provider = Provider(WriteLease::Store(lease));
    let db = Uni::open("people.db")
        .config(without_background_writes(UniConfig::default()))
        .write_lease(uni_db::WriteLease::Custom(Box::new(provider)))
        .build()
        .await?;
    let check = WriteCheck::install(&db, guard)?;
    check.run(db.schema().label("Person").property("name", DataType::String).apply()).await?;
    add_person(&db).await?;
    load_person(&db).await?;
    check.run(db.flush()).await?;
    let people = db.session().query("MATCH (p:Person) RETURN p.name").await?;
    println!("{} people", people.rows().len());

    // From now on, another process can write, and this one can't.
    access.close().await?;
    for (write, result) in [
        ("a transaction", add_person(&db).await.map_err(Box::<dyn Error>::from)),
        ("a bulk load", load_person(&db).await),
        ("a new label", check.run(db.schema().label("City").apply()).await.map_err(Box::from)),
        ("a flush", check.run(db.flush()).await.map_err(Box::from)),
    ] {
        match result {
            Ok(()) => return Err(format!("uni-db has accepted {write} without the write lease").into()),
            Err(error) => println!("{write} is rejected: {error}"),
        }
    }
    // Shutting the database down or dropping it would write to it.
    std::process::exit(0)
}

async fn load_person(db: &Uni) -> Result<(), Box<dyn Error>> {
    let transaction = db.session().tx().await?;
    let mut load = transaction.bulk_writer().build()?;
    let person = HashMap::from([("name".to_owned(), Value::String("Bob".to_owned()))]);
    load.insert_vertices("Person", vec![person]).await?;
    load.commit().await?;
    Ok(())
}

async fn add_person(db: &Uni) -> uni_db::Result<()> {
    let transaction = db.session().tx().await?;
    transaction.execute("CREATE (:Person {name: 'Alice'})").await?;
    transaction.commit().await?;
    Ok(())
}
