# The rules of `buf lint`. Each exception is for names that generated code and calls depend on.
version: v2
lint:
  use:
    - STANDARD
  except:
    # Moving the files to kv/v1 would break imports.
    - PACKAGE_DIRECTORY_MATCH
    # A service's name is a part of every call's path.
    - SERVICE_SUFFIX
    # Responses are named `Reply`, and related methods share messages. New methods follow that style.
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
  ignore_only:
    # JSON has the names of enum values, and these enums give zero a meaning.
    ENUM_VALUE_PREFIX: [backup.proto, backup_records.proto, kv.proto, query.proto, watch.proto]
    ENUM_ZERO_VALUE_SUFFIX: [backup.proto, backup_records.proto, kv.proto, query.proto, watch.proto]
