# find_package(leasehold) defines leasehold::leasehold, the shared library, and leasehold::static.
if(TARGET leasehold::leasehold)
  return()
endif()

# The paths are relative to this file, so the package works wherever it is unpacked.
get_filename_component(_leasehold_prefix "${CMAKE_CURRENT_LIST_DIR}" REALPATH)
get_filename_component(_leasehold_prefix "${_leasehold_prefix}/../../.." ABSOLUTE)

add_library(leasehold::leasehold SHARED IMPORTED)
set_target_properties(leasehold::leasehold PROPERTIES
  IMPORTED_LOCATION "${_leasehold_prefix}/lib/libleasehold.so.0"
  IMPORTED_SONAME libleasehold.so.0
  INTERFACE_INCLUDE_DIRECTORIES "${_leasehold_prefix}/include")

# A plug-in that contains the library must stay loaded, because a thread may still run its code: nodelete.
add_library(leasehold::static STATIC IMPORTED)
set_target_properties(leasehold::static PROPERTIES
  IMPORTED_LOCATION "${_leasehold_prefix}/lib/libleasehold.a"
  INTERFACE_INCLUDE_DIRECTORIES "${_leasehold_prefix}/include"
  INTERFACE_LINK_LIBRARIES "pthread;dl;m;-Wl,-z,nodelete")

unset(_leasehold_prefix)
