/* Attributes as libfuse wants them. */

#ifndef FUSEFS_STAT_H
#define FUSEFS_STAT_H

#include <Python.h>

#include <stdbool.h>
#include <sys/stat.h>

/* Translate a metadata.api.Attr as attributes.entry_of does. False: it is none, and an exception is set. */
__attribute__((visibility("hidden"))) bool stat_of(PyObject *attr, long unit_bytes, struct stat *out);

#endif
