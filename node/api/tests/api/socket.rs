//! Binding the API socket when its path already exists.

use shoal_api::listen::ApiSocket;

#[tokio::test]
async fn only_an_empty_directory_is_replaced_by_the_socket() {
    let dir = tempfile::tempdir().unwrap();
    // An engine that starts first creates a directory here for a container that mounts the socket.
    let path = dir.path().join("docker.sock");
    std::fs::create_dir(&path).unwrap();
    drop(ApiSocket::bind(&path).await.unwrap());
    let full = dir.path().join("full");
    std::fs::create_dir_all(full.join("of-something")).unwrap();
    let refused = ApiSocket::bind(&full).await.unwrap_err().to_string();
    assert!(refused.contains("empty directory"), "{refused}");
    assert!(full.join("of-something").exists());
}
