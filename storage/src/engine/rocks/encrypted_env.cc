// Connects the file cipher of `encrypted_env.rs` to RocksDB's encrypted file system, which its C API lacks.

#include <memory>
#include <string>
#include <utility>

#include "rocksdb/env_encryption.h"

// RocksDB's C API keeps this definition in `db/c.cc`. `rocksdb_env_destroy` frees both the struct and `rep`.
struct rocksdb_env_t {
  rocksdb::Env* rep;
  bool is_default;
};

// The layout is that of `Callbacks` in `encrypted_env.rs`. A function returns null, or a static message.
struct Callbacks {
  void* cipher;
  size_t header_bytes;
  const char* (*write_header)(void* cipher, char* header);
  const char* (*apply_keystream)(void* cipher, const char* header, uint64_t offset, char* data, size_t bytes);
  void (*release)(void* cipher);
};

namespace {

using rocksdb::Status;

// A damaged header fails the first read, and not the opening of the file. A power loss can tear the header of RocksDB's
// write-ahead log, which is never synced and has no content.
class Stream : public rocksdb::BlockAccessCipherStream {
 public:
  Stream(std::shared_ptr<const Callbacks> callbacks, std::string path, std::string header)
      : callbacks_(std::move(callbacks)), path_(std::move(path)), header_(std::move(header)) {
    header_.resize(callbacks_->header_bytes);
  }

  Status Encrypt(uint64_t offset, char* data, size_t bytes) override {
    if (bytes == 0) return Status::OK();
    const char* error = callbacks_->apply_keystream(callbacks_->cipher, header_.data(), offset, data, bytes);
    return error ? Status::Corruption(error, path_) : Status::OK();
  }

  Status Decrypt(uint64_t offset, char* data, size_t bytes) override { return Encrypt(offset, data, bytes); }

  // Only the base class's `Encrypt` and `Decrypt` use the other methods.
  size_t BlockSize() override { return 1; }

 protected:
  void AllocateScratch(std::string&) override {}
  Status EncryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }
  Status DecryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }

 private:
  std::shared_ptr<const Callbacks> callbacks_;
  std::string path_;
  std::string header_;
};

class Provider : public rocksdb::EncryptionProvider {
 public:
  explicit Provider(const Callbacks& callbacks) : callbacks_(new Callbacks(callbacks), Release) {}

  const char* Name() const override { return "Kvorum"; }

  size_t GetPrefixLength() const override { return callbacks_->header_bytes; }

  Status CreateNewPrefix(const std::string& path, char* header, size_t) const override {
    const char* error = callbacks_->write_header(callbacks_->cipher, header);
    return error ? Status::IOError(error, path) : Status::OK();
  }

  Status AddCipher(const std::string&, const char*, size_t, bool) override { return Status::NotSupported(); }

  Status CreateCipherStream(const std::string& path, const rocksdb::EnvOptions&, rocksdb::Slice& header,
                            std::unique_ptr<rocksdb::BlockAccessCipherStream>* stream) override {
    *stream = std::make_unique<Stream>(callbacks_, path, header.ToString());
    return Status::OK();
  }

 private:
  static void Release(const Callbacks* callbacks) {
    callbacks->release(callbacks->cipher);
    delete callbacks;
  }

  std::shared_ptr<const Callbacks> callbacks_;
};

}  // namespace

extern "C" rocksdb_env_t* kvorum_create_encrypted_env(const Callbacks* callbacks) {
  auto provider = std::make_shared<Provider>(*callbacks);
  return new rocksdb_env_t{rocksdb::NewEncryptedEnv(rocksdb::Env::Default(), provider), false};
}
