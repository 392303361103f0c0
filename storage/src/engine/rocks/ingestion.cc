// RocksDB's ingestion in two steps and into several column families, which its C API lacks. A function returns null, or
// a message that the caller frees.

#include <cstring>
#include <memory>
#include <vector>

#include "rocksdb/db.h"

// RocksDB's C API keeps these definitions in `db/c.cc`.
struct rocksdb_t {
  rocksdb::DB* rep;
};

struct rocksdb_column_family_handle_t {
  rocksdb::ColumnFamilyHandle* rep;
  bool immortal;
};

namespace {

char* Message(const rocksdb::Status& status) { return status.ok() ? nullptr : strdup(status.ToString().c_str()); }

}  // namespace

// The files of one column family are consecutive.
extern "C" char* kvorum_prepare_ingestion(rocksdb_t* db, rocksdb_column_family_handle_t* const* columns,
                                          const char* const* paths, size_t count, bool may_flush,
                                          rocksdb::FileIngestionHandle** prepared) {
  std::vector<rocksdb::IngestExternalFileArg> parts;
  for (size_t at = 0; at < count; at++) {
    if (parts.empty() || parts.back().column_family != columns[at]->rep) {
      auto& part = parts.emplace_back();
      part.column_family = columns[at]->rep;
      part.options.move_files = true;
      part.options.allow_blocking_flush = may_flush;
    }
    parts.back().external_files.push_back(paths[at]);
  }
  std::unique_ptr<rocksdb::FileIngestionHandle> handle;
  rocksdb::Status status = db->rep->PrepareFileIngestion(parts, &handle);
  *prepared = handle.release();
  return Message(status);
}

extern "C" char* kvorum_commit_ingestion(rocksdb_t* db, rocksdb::FileIngestionHandle* prepared) {
  return Message(db->rep->CommitFileIngestionHandle(std::unique_ptr<rocksdb::FileIngestionHandle>(prepared)));
}

extern "C" void kvorum_abort_ingestion(rocksdb::FileIngestionHandle* prepared) { delete prepared; }
