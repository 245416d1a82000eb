
/// The tutorial's relay, and then a step that owns a clone of the lease, and outlasts every grace period.
async fn relay_before_blocking_step(lease: Arc<Lease>) {
    relay(lease.clone()).await;
    let step = move || loop {
        println!("blocking with token {}", lease.token());
        std::thread::sleep(Duration::from_millis(100));
    };
    let _ = tokio::task::spawn_blocking(step).await;
}
